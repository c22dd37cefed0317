"""Suspends tasks, and approves and signals them, for tests."""

from __future__ import annotations

import json
from typing import Any

from coordq import Client
from coordq.work.journal.calls import read_page
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.tasks.calls.approvals_and_signals import (
    SignalResult,
    resolve_approval,
    send_signal,
)
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient


def wait(kind: str, key: str = "k", *, ids: tuple[str, ...] = (), name: str = "") -> dict[str, Any]:
    """What a handler waits for."""
    return {"kind": kind, "key": key, "ids": ids, "name": name}


def condition(kind: str, name: str, **fields: Any) -> dict[str, Any]:
    """One of several things that a handler waits for."""
    return {"kind": kind, "id": name, "key": name, "name": name, **fields}


def first_of(*conditions: dict[str, Any]) -> dict[str, Any]:
    """A wait that any of its conditions ends."""
    return {"kind": "first", "key": "k", "conditions": conditions}


def suspend(shard: ShardClient, held: Claim, what: dict[str, Any], *, timeout_ms: int = 0) -> str:
    """End a run by suspending its task. Returns the status."""
    outcome = suspend_outcome(held, what, timeout_ms=timeout_ms)
    (status,) = shard.finish(outcome).statuses
    return status


def suspend_outcome(held: Claim, what: dict[str, Any], *, timeout_ms: int = 0) -> TaskOutcome:
    """The outcome of a run that waits."""
    return TaskOutcome("suspend", held.id, held.fence, json.dumps(what).encode(), timeout_ms)


def suspended_task(
    shard: ShardClient, what: dict[str, Any], *, timeout_ms: int = 0, **options: Any
) -> Claim:
    """Enqueue, claim and suspend a task. Returns the claim that it gave up."""
    task_id = shard.enqueue("waiter", **options)
    held = shard.claim_by_id(task_id)
    assert suspend(shard, held, what, timeout_ms=timeout_ms) == "ok"
    return held


def cached_run(shard: ShardClient) -> Claim:
    """Returns the ended claim of a new task, whose run waits in memory for an approval."""
    while True:
        held = shard.claim_by_id(shard.enqueue())
        outcome = suspend_outcome(held, wait("approval"))
        outcome.is_cached = True
        shard.finish(outcome)
        if shard.execute("EXPIRE", shard.key(f"cached:{held.id}"), 600):  # the machine may stall
            return held


def wait_result(shard: ShardClient, task_id: str, key: str = "k") -> Any:
    """The outcome of a wait in the journal, or None. That of tasks is stored by the next run."""
    entries, has_more = shard.run(read_page(task_id))
    while has_more:
        page, has_more = shard.run(read_page(task_id, len(entries)))
        entries += page
    entry = ParsedJournal(entries).outcomes.get(f"wait {key}")
    return None if entry is None else json.loads(entry.body)


def resolve(shard: ShardClient, task_id: str, *, approved: bool = True, **how: Any) -> None:
    """Approve or reject."""
    shard.run(resolve_approval(task_id, approved=approved, by="ann", **how))


def send_signal_page(
    shard: ShardClient, name: str, value: Any = None, *, ttl: float = 0, nonce: str = "n"
) -> SignalResult:
    """Send a signal to a page of tasks."""
    result = shard.run(send_signal(shard.shard, name, value, ttl=ttl, nonce=nonce))
    assert isinstance(result, SignalResult)
    return result


def reach(client: Client, task_id: str, words: str = "It is suspended") -> str:
    """Waits until `why` says these words about a task, and returns the task's id."""
    wait_until(lambda: words in client.tasks.why(task_id), what=words)
    return task_id
