"""Measures whether a task costs the same when there are very many, in Redis's CPU time."""

from __future__ import annotations

from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import BULK, Figures, _items
from coordq import Client, connect
from coordq.work.tasks.calls.claim import Claim, ClaimRequest, claim, join_routes
from coordq.work.tasks.calls.finish import TaskOutcome, finish

ROUNDS = 100
BATCH = 20
QUEUED = (1_000, 1_000_000)
RUNNING = (10, 50_000)
_LEASE_MS = 3_600_000


def _claim_request(nonce: int, want: int) -> ClaimRequest:
    return ClaimRequest("bench/0:a", str(nonce), want, "default", join_routes(["noop"]), _LEASE_MS)


def _claim(client: Client, nonce: int, want: int) -> tuple[Claim, ...]:
    return client.engine.run(claim(0, _claim_request(nonce, want))).claims


def _cycle_us(server: BenchmarkServer, client: Client) -> float:
    """Returns Redis's CPU time for a task: enqueued, claimed, finished, in batches of 20."""
    before = server.snapshot()
    for nonce in range(ROUNDS):
        client.tasks.enqueue_many(_items(0, BATCH))
        claims = _claim(client, 1_000_000 + nonce, BATCH)
        outcomes = [TaskOutcome("succeeded", claimed.id, claimed.fence, b"1") for claimed in claims]
        client.engine.run(finish(0, outcomes))
    after = server.snapshot()
    return (after.cpu_s - before.cpu_s) / (ROUNDS * BATCH) * 1e6


def _queue(client: Client, amount: int) -> None:
    for first in range(0, amount, 20 * BULK):
        client.tasks.enqueue_many(_items(first, min(20 * BULK, amount - first)))


def cost_by_backlog(server: BenchmarkServer) -> Figures:
    """Measures a task's cost with few and many queued, and with few and many running."""
    figures: Figures = {}
    for amount in QUEUED:
        with connect(server.url) as client:
            _queue(client, amount)
            figures[f"CPU of a task with {amount:,} queued, us"] = _cycle_us(server, client)
        server.flush()
    for amount in RUNNING:
        with connect(server.url) as client:
            _queue(client, amount)
            for nonce in range(-(-amount // BULK)):
                _claim(client, nonce, min(BULK, amount))
            figures[f"CPU of a task with {amount:,} running, us"] = _cycle_us(server, client)
        server.flush()
    return figures
