"""Calls by which a limited task of another shard gets its permit from shard 0.

See lua/lib/shared_limits.lua.
"""

from __future__ import annotations

from collections.abc import Sequence

from coordq.engine.call import Argument, Call
from coordq.work.claim import ClaimRequest, ClaimResult, read_claim_result
from coordq.work.shards.placement import LIMITS_SHARD


def grant_permits(requests: Sequence[bytes]) -> Call[list[bytes]]:
    """Decide on `ClaimResult.permit_requests`. The reply is a verdict for each."""
    return Call("shard/grant_permits", LIMITS_SHARD, tuple(requests), list)


def refuse_all(requests: Sequence[bytes]) -> list[bytes]:
    """The verdicts for requests that got no answer: their tasks wait, and ask again later."""
    return [b" ".join((*request.split(b" ", 2)[:2], b"wait -")) for request in requests]


def claim_permitted(
    shard: int, request: ClaimRequest, verdicts: Sequence[bytes]
) -> Call[ClaimResult]:
    """Claim the tasks that got a permit, and let the others wait for their limit."""
    args: tuple[Argument, ...] = (request.claimant, request.nonce, request.lease_ms, *verdicts)
    return Call("shard/claim_permitted", shard, args, lambda reply: read_claim_result(*reply))
