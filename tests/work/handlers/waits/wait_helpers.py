"""Suspends tasks, and approves and signals them, for tests."""

from __future__ import annotations

import json
from typing import Any

from coordq.work.tasks.calls.approvals_and_signals import (
    SignalResult,
    resolve_approval,
    send_signal,
)
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.calls.task_data import get_checkpoints
from tests.work.shard_client import ShardClient


def wait(kind: str, key: str = "k", *, ids: tuple[str, ...] = (), name: str = "") -> dict[str, Any]:
    """What a handler waits for."""
    return {"kind": kind, "key": key, "ids": ids, "name": name}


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


def wait_result(shard: ShardClient, task_id: str, key: str = "k") -> Any:
    """The result of a wait; None: it has none."""
    (fields,) = shard.run(get_checkpoints(shard.shard, [task_id]))
    text = fields.get(f"w:{key}")
    return None if text is None else json.loads(text)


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
