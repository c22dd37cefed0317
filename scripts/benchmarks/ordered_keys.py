"""Measures what a long backlog behind one blocked key costs the tasks of other keys."""

from __future__ import annotations

from statistics import median
from typing import Any

from benchmarks.direct_calls import claim_tasks, run_all, script_us
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures
from coordq import Client, connect
from coordq.work.tasks.calls.finish import TaskOutcome, finish

BLOCKED = 100_000
KEYS = 200
PER_KEY = 5
ROUNDS = 15
AT_ONCE = 16


def _enqueue(client: Client, key: str, amount: int) -> None:
    client.tasks.enqueue_many([("noop", {"i": i}) for i in range(amount)], limits=[f"chat:{key}"])


def _other_keys_us(server: BenchmarkServer, client: Client) -> float:
    """Returns the us in scripts for a task of an unblocked key: enqueued, claimed, finished."""

    def work() -> None:
        for key in range(KEYS):
            _enqueue(client, str(key), PER_KEY)
        assert len(run_all(client, AT_ONCE)) == KEYS * PER_KEY

    return script_us(server, work) / (KEYS * PER_KEY)


def _claims_until_other_key(client: Client) -> int:
    """Returns how many claims it takes until the task of another key starts."""
    _enqueue(client, "other", 1)
    calls = 1
    while not (claims := claim_tasks(client, AT_ONCE)):
        calls += 1
    outcomes = [TaskOutcome("succeeded", claim.id, claim.fence, b"1") for claim in claims]
    client.engine.run(finish(0, outcomes, None))
    return calls


def _block_key(client: Client, **limit: Any) -> None:
    """Sets the limit, and starts a task that never ends."""
    client.limits.set("chat", **limit)
    _enqueue(client, "blocked", 1)
    claim_tasks(client, 1)


def _with_one_slot(server: BenchmarkServer) -> Figures:
    """For comparison, a limit that is not ordered: claims have to skip its backlog once."""
    with connect(server.url) as client:
        _block_key(client, concurrency=1)
        _enqueue(client, "blocked", BLOCKED)
        calls = _claims_until_other_key(client)
    server.flush()
    return {"concurrency=1: claims until another key starts": calls}


def ordered_keys(server: BenchmarkServer) -> Figures:
    """Runs the same tasks in turn on two servers, of which one has the backlog."""
    with BenchmarkServer() as empty, connect(empty.url) as alone, connect(server.url) as beside:
        _block_key(alone, ordered=True)
        _block_key(beside, ordered=True)
        memory_before = server.snapshot().memory
        enqueue_us = script_us(server, lambda: _enqueue(beside, "blocked", BLOCKED))
        backlog_bytes = server.snapshot().memory - memory_before
        calls = _claims_until_other_key(beside)
        rounds = [
            (_other_keys_us(empty, alone), _other_keys_us(server, beside)) for _ in range(ROUNDS)
        ]
    server.flush()
    return {
        "ordered: scripts per task, no backlog, us": median(short for short, _ in rounds),
        "ordered: scripts per task, beside a blocked key, us": median(long for _, long in rounds),
        "ordered: beside a blocked key : no backlog": median(
            long / short for short, long in rounds
        ),
        "ordered: claims until another key starts": calls,
        "ordered: scripts per blocked task enqueued, us": enqueue_us / BLOCKED,
        "ordered: bytes per blocked task": backlog_bytes / BLOCKED,
    } | _with_one_slot(server)
