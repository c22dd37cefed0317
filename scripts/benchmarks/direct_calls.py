"""Claims and finishes tasks with direct calls, so that only Redis's work is measured."""

from __future__ import annotations

from itertools import count

from coordq import Client
from coordq.work.tasks.calls.claim import Claim, ClaimRequest, claim, join_routes
from coordq.work.tasks.calls.finish import TaskOutcome, finish

BATCH = 100
_LEASE_MS = 3_600_000
_nonces = count()


def claim_request(want: int) -> ClaimRequest:
    """Returns a request for no-op tasks."""
    return ClaimRequest(
        "bench/0:a", f"d{next(_nonces)}", want, "default", join_routes(["noop"]), _LEASE_MS
    )


def run_all(client: Client, at_once: int = BATCH) -> list[Claim]:
    """Claims and finishes until nothing is left; returns the claims in order."""
    reply = client.engine.run(claim(0, claim_request(at_once)))
    done: list[Claim] = []
    while reply.claims or reply.more or reply.next_due_ms == 0:  # the edges of a flow fire in pages
        done += reply.claims
        outcomes = [
            TaskOutcome("succeeded", claimed.id, claimed.fence, b"1") for claimed in reply.claims
        ]
        reply = client.engine.run(finish(0, outcomes, claim_request(at_once))).claimed
    return done
