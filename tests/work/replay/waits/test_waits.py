"""A suspended task holds no slot, and only what it waits for wakes it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coordq.base.ids import new_id
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.work.replay.waits.wait_helpers import (
    resolve,
    send_signal_page,
    suspend,
    suspend_outcome,
    suspended_task,
    wait,
    wait_result,
)
from tests.work.shard_client import ShardClient, claim_request

pytestmark = pytest.mark.integration

NOTHING = {"value": None}


def child(shard: ShardClient, **options: Any) -> str:
    """Enqueue a task to wait for."""
    return shard.enqueue("child", **options)


def end_child(shard: ShardClient, task_id: str, kind: str = "succeeded") -> None:
    """End that task."""
    shard.finish_one(shard.claim_by_id(task_id), kind)


# -- wake-ups ----------------------------------------------------------------------------------


def tasks(shard: ShardClient) -> tuple[dict[str, Any], Callable[[Claim], None], Any]:
    """The end of a task."""
    task_id = child(shard)
    return wait("tasks", ids=(task_id,)), lambda _: end_child(shard, task_id), None


def approval(shard: ShardClient) -> tuple[dict[str, Any], Callable[[Claim], None], Any]:
    """An approval."""
    found = {"value": 7, "by": "ann", "note": "go on"}
    return wait("approval"), lambda held: resolve(shard, held.id, value=7, note="go  on"), found


def signal(shard: ShardClient) -> tuple[dict[str, Any], Callable[[Claim], None], Any]:
    """A signal."""

    def act(_: Claim) -> None:
        assert send_signal_page(shard, "deployed", {"v": 2}).woken == 1

    return wait("signal", name="deployed"), act, {"value": {"v": 2}}


KINDS = [tasks, approval, signal]
every_kind = pytest.mark.parametrize("kind", KINDS)


@every_kind
def test_what_it_waits_for_wakes_it(shard: ShardClient, kind: Any) -> None:
    """Meanwhile it has no claim and no counted attempt; then its handler finds the result."""
    what, act, found = kind(shard)
    held = suspended_task(shard, what)
    assert shard.state(held.id) == "suspended"
    assert (shard.queue().running, shard.stats().queues[0].ready) == (0, shard.queue().ready)
    assert shard.task(held.id).attempt == 0
    assert wait_result(shard, held.id) is None

    act(held)

    assert shard.state(held.id) == "ready"
    assert wait_result(shard, held.id) == found
    again = shard.claim_only(served=("waiter",))
    assert (again.id, again.attempt, again.has_checkpoint) == (held.id, 1, True)
    assert shard.finish_one(again) == "ok"
    assert [name for name in shard.keys_of_shard() if f"checkpoint:{held.id}" in name] == []


@every_kind
def test_a_wait_may_time_out(shard: ShardClient, kind: Any) -> None:
    """The handler is told, and later events have no effect."""
    what, act, _ = kind(shard)
    held = suspended_task(shard, what, timeout_ms=60_000)

    shard.make_due(f"z{held.id}")
    shard.promote()

    assert shard.state(held.id) == "ready"
    assert wait_result(shard, held.id) == {"error": "timeout"}
    version = shard.task(held.id).version
    if kind is tasks:
        act(held)
    elif kind is signal:
        assert send_signal_page(shard, "deployed").woken == 0
    assert shard.task(held.id).version == version


@every_kind
def test_a_finished_wait_leaves_nothing_behind(shard: ShardClient, kind: Any) -> None:
    """Neither time limit, edge nor signal entry, so the next wait of the task starts clean."""
    what, act, _ = kind(shard)
    before = {name for name in shard.keys_of_shard() if "waiter" not in name}
    held = suspended_task(shard, what, timeout_ms=60_000)

    act(held)

    assert shard.execute("ZSCORE", shard.key("due"), f"z{held.id}") is None
    left = {name.removeprefix(shard.root) for name in set(shard.keys_of_shard()) - before}
    assert {
        name
        for name in left
        if name.startswith(("pending-parents:", "children:", "signal-waiters:"))
    } == set()
    assert {*shard.execute("HKEYS", shard.key(f"checkpoint:{held.id}"))} <= {b"first_requests"}


@every_kind
@pytest.mark.parametrize("how", ["cancel", "overrun"])
def test_a_suspended_task_can_be_cancelled(shard: ShardClient, kind: Any, how: str) -> None:
    """At once, since there is no worker to ask."""
    what, act, _ = kind(shard)
    held = suspended_task(shard, what, timeout_ms=60_000, total_timeout=90)

    if how == "cancel":
        assert shard.cancel(held.id).state.value == "cancelled"
    else:
        shard.make_due(f"y{held.id}")
        shard.promote()

    task = shard.task(held.id)
    assert (task.state.value, task.reason) == (
        ("cancelled", "cancelled") if how == "cancel" else ("failed", "deadline")
    )
    assert shard.execute("ZRANGE", shard.key("due"), 0, -1) == []
    if kind is tasks:
        act(held)
        assert shard.task(held.id).version == task.version


def test_a_sleep_ends_when_its_time_has_passed(shard: ShardClient) -> None:
    """The end of a sleep is no error."""
    held = suspended_task(shard, wait("time"), timeout_ms=60_000)
    over = float(shard.execute("ZSCORE", shard.key("due"), f"z{held.id}"))
    assert 0 < over - shard.now_ms() <= 60_000

    shard.make_due(f"z{held.id}")
    shard.promote()

    assert wait_result(shard, held.id) == NOTHING


def test_a_sleep_of_zero_ends_at_once(shard: ShardClient) -> None:
    """The task returns to the front of its ready list."""
    held = suspended_task(shard, wait("time"))

    assert (shard.state(held.id), wait_result(shard, held.id)) == ("ready", NOTHING)


# -- tasks -------------------------------------------------------------------------------------


def test_it_waits_for_the_last_of_several_tasks(shard: ShardClient) -> None:
    """However each of them ends; a task that is named twice counts once."""
    ids = [child(shard) for _ in range(4)]
    held = suspended_task(shard, wait("tasks", ids=(*ids, ids[0])))

    for task_id, kind in zip(ids[:3], ("succeeded", "failed", "cancelled"), strict=True):
        end_child(shard, task_id, kind)
        assert shard.state(held.id) == "suspended"
    shard.cancel(ids[3])

    assert shard.state(held.id) == "ready"
    assert shard.event_kinds(held.id)[-1] == "resumed"


def test_ended_tasks_are_not_waited_for(shard: ShardClient) -> None:
    """Nor are tasks that do not exist any more."""
    done = child(shard)
    end_child(shard, done)

    held = suspended_task(shard, wait("tasks", ids=(done, new_id())))

    assert (shard.state(held.id), wait_result(shard, held.id)) == ("ready", None)


def test_several_tasks_may_wait_for_one(shard: ShardClient) -> None:
    """Its end wakes all of them."""
    task_id = child(shard)
    waiting = [suspended_task(shard, wait("tasks", ids=(task_id,))).id for _ in range(3)]

    end_child(shard, task_id)

    assert [shard.state(one) for one in waiting] == ["ready"] * 3


def test_a_task_that_is_retried_has_not_ended(shard: ShardClient) -> None:
    """Only its last attempt counts."""
    task_id = child(shard)
    held = suspended_task(shard, wait("tasks", ids=(task_id,)))

    shard.finish_one(shard.claim_by_id(task_id), "retry", delay_ms=1)
    assert shard.state(held.id) == "suspended"
    shard.make_due(task_id)
    shard.promote()
    end_child(shard, task_id)

    assert shard.state(held.id) == "ready"


def test_the_first_wait_does_not_end_the_second(shard: ShardClient) -> None:
    """What the task no longer waits for does not wake it."""
    first, second = child(shard), child(shard)
    held = suspended_task(shard, wait("tasks", "one", ids=(first,)), timeout_ms=60_000)
    shard.make_due(f"z{held.id}")
    shard.promote()
    again = shard.claim_only(served=("waiter",))
    assert suspend(shard, again, wait("tasks", "two", ids=(first, second))) == "ok"

    end_child(shard, second)
    assert shard.state(held.id) == "suspended"
    end_child(shard, first)

    assert shard.state(held.id) == "ready"
    assert wait_result(shard, held.id, "one") == {"error": "timeout"}
    assert wait_result(shard, held.id, "two") is None


@pytest.mark.parametrize("first", ["child", "waiter"])
def test_both_outcomes_may_come_in_one_call(shard: ShardClient, first: str) -> None:
    """A worker sends the outcomes of several runs at once, in any order."""
    task_id, waiting = child(shard), shard.enqueue("waiter")
    ending, held = shard.claim_by_id(task_id), shard.claim_by_id(waiting)
    outcomes = [
        TaskOutcome("succeeded", ending.id, ending.fence, b"1"),
        suspend_outcome(held, wait("tasks", ids=(task_id,))),
    ]

    done = shard.finish(*(outcomes if first == "child" else reversed(outcomes)))

    assert done.statuses == ("ok", "ok")
    assert (shard.state(waiting), wait_result(shard, waiting)) == ("ready", None)


@pytest.mark.parametrize("first", ["child", "waiter"])
def test_a_task_retried_in_the_same_call_is_waited_for(shard: ShardClient, first: str) -> None:
    """Its record is written late in that call, and must have the edge by then."""
    task_id, waiting = child(shard), shard.enqueue("waiter")
    ending, held = shard.claim_by_id(task_id), shard.claim_by_id(waiting)
    outcomes = [
        TaskOutcome("retry", ending.id, ending.fence, b"{}", 60_000),
        suspend_outcome(held, wait("tasks", ids=(task_id,))),
    ]

    shard.finish(*(outcomes if first == "child" else reversed(outcomes)))
    assert (shard.state(task_id), shard.state(waiting)) == ("scheduled", "suspended")
    shard.cancel(task_id)

    assert shard.state(waiting) == "ready"


def test_a_woken_task_returns_to_the_front(shard: ShardClient) -> None:
    """It was there before, and keeps its age."""
    held = suspended_task(shard, wait("approval"))
    younger = [shard.enqueue("waiter") for _ in range(2)]

    resolve(shard, held.id)

    line = shard.claim(3, served=("waiter",)).claims
    assert [one.id for one in line] == [held.id, *younger]


# -- after the wait ----------------------------------------------------------------------------


def test_a_retried_task_repeats_rejected_waits(shard: ShardClient) -> None:
    """Other results are kept."""
    held = suspended_task(shard, wait("approval", "first"))
    resolve(shard, held.id)
    again = shard.claim_only(served=("waiter",))
    suspend(shard, again, wait("approval", "second"))
    resolve(shard, held.id, approved=False, note="not like this")
    assert wait_result(shard, held.id, "second") == {
        "error": "rejected",
        "by": "ann",
        "note": "not like this",
    }
    shard.finish_one(shard.claim_only(served=("waiter",)), "failed")

    shard.requeue(held.id)

    assert wait_result(shard, held.id, "first") is not None
    assert wait_result(shard, held.id, "second") is None


def test_a_finish_claims_the_task_that_it_has_woken(shard: ShardClient) -> None:
    """A worker that ends a child task needs only one call."""
    task_id = child(shard)
    held = suspended_task(shard, wait("tasks", ids=(task_id,)))
    ending = shard.claim_by_id(task_id)

    done = shard.finish(
        TaskOutcome("succeeded", ending.id, ending.fence, b"1"),
        then=claim_request(served=("waiter",)),
    )

    assert [one.id for one in done.claimed.claims] == [held.id]
