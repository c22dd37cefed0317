"""Waits that would never end are refused: cycles, invalid ones, and those of a lost claim."""

from __future__ import annotations

import json

import pytest

from coordq.work.tasks.calls.finish import TaskOutcome
from tests.scraping import scrape_fleet
from tests.work.limits.limit_helpers import set_limit
from tests.work.replay.waits.test_waits import child
from tests.work.replay.waits.wait_helpers import (
    condition,
    first_of,
    resolve,
    suspend,
    suspended_task,
    wait,
)
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

# -- cycles ------------------------------------------------------------------------------------


def test_a_task_cannot_wait_for_itself(shard: ShardClient) -> None:
    """It fails at once, with the reason."""
    task_id = shard.enqueue("waiter")
    held = shard.claim_by_id(task_id)

    assert suspend(shard, held, wait("tasks", ids=(task_id,))) == "dependency-cycle"

    task = shard.task(task_id)
    assert (task.state.value, task.reason) == ("failed", "dependency-cycle")
    assert (task.error or {})["path"] == [task_id, task_id]


@pytest.mark.parametrize("has_ordered_limit", [False, True])
def test_tasks_cannot_wait_for_each_other(shard: ShardClient, *, has_ordered_limit: bool) -> None:
    """The last one closes the cycle, and its error names it; the others continue."""
    if has_ordered_limit:
        set_limit(shard, "unrelated", ordered=True)
    ids = [shard.enqueue("waiter") for _ in range(4)]
    held = [shard.claim_by_id(one) for one in ids]
    for at in range(3):
        assert suspend(shard, held[at], wait("tasks", ids=(ids[at + 1],))) == "ok"

    assert suspend(shard, held[3], wait("tasks", ids=(child(shard), ids[0]))) == "dependency-cycle"

    assert (shard.task(ids[3]).error or {})["path"] == ids
    assert [shard.state(one) for one in ids[1:]] == ["suspended", "ready", "failed"]
    assert scrape_fleet(shard)("coordq_deadlocks_broken_total", kind="tasks") == 1


def test_a_diamond_is_no_cycle(shard: ShardClient) -> None:
    """Two paths between tasks may lead in the same direction."""
    top, left, right, bottom = (shard.enqueue("waiter") for _ in range(4))
    assert suspend(shard, shard.claim_by_id(left), wait("tasks", ids=(bottom,))) == "ok"
    assert suspend(shard, shard.claim_by_id(right), wait("tasks", ids=(bottom,))) == "ok"
    assert suspend(shard, shard.claim_by_id(top), wait("tasks", ids=(left, right, bottom))) == "ok"

    shard.finish_one(shard.claim_by_id(bottom))

    assert [shard.state(one) for one in (left, right)] == ["ready", "ready"]


# -- invalid waits -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[",
        b"7",
        b"{}",
        b'{"kind":"tasks","key":"k"}',
        b'{"kind":"tasks","key":"k","ids":["short"]}',
        b'{"kind":"tasks","key":"k","ids":[7]}',
        b'{"kind":"signal","key":"k"}',
        b'{"kind":"signal","key":"k","name":null}',
        b'{"kind":"approval"}',
        b'{"kind":"rain","key":"k"}',
        b'{"kind":"first","key":"k","conditions":7}',
        json.dumps(first_of(condition("tasks", "a")) | {"ids": [7]}).encode(),
    ],
)
def test_an_invalid_wait_makes_a_dead_letter(shard: ShardClient, body: bytes) -> None:
    """Otherwise the task would be suspended for ever."""
    held = shard.claim_by_id(shard.enqueue("waiter"))

    (status,) = shard.finish(TaskOutcome("suspend", held.id, held.fence, body)).statuses

    assert status == "senseless-wait"
    assert shard.task(held.id).reason == "senseless-wait"


def test_a_lost_claim_cannot_wait(shard: ShardClient) -> None:
    """Another run of the task is in progress."""
    held = shard.claim_by_id(shard.enqueue("waiter"))
    shard.expire_leases(held)
    shard.reclaim_expired()
    shard.claim_only(served=("waiter",))

    assert suspend(shard, held, wait("approval")) == "stale"
    assert shard.state(held.id) == "running"


def test_a_repeated_wait_has_one_effect(shard: ShardClient) -> None:
    """Even if what it waited for has happened meanwhile."""
    held = suspended_task(shard, wait("approval"))
    assert suspend(shard, held, wait("approval")) == "duplicate"
    resolve(shard, held.id)

    assert suspend(shard, held, wait("approval")) == "duplicate"
    assert shard.state(held.id) == "ready"


@pytest.mark.parametrize("how", ["cancel", "overrun"])
def test_a_cancelled_task_is_not_suspended(shard: ShardClient, how: str) -> None:
    """Its worker may not have been told yet."""
    held = shard.claim_by_id(shard.enqueue("waiter", total_timeout=60))
    if how == "cancel":
        shard.cancel(held.id)
    else:
        shard.make_due(f"y{held.id}")
        shard.promote()

    assert suspend(shard, held, wait("approval")) == "ok"

    assert shard.state(held.id) == ("cancelled" if how == "cancel" else "failed")
