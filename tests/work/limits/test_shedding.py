"""A full queue also sheds tasks that wait for limits: they use room, and cannot start yet."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.work.tasks.calls.enqueue import EnqueueResult
from tests.work.limits.limit_helpers import enqueue_limited, get_limit, set_limit
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration


def tasks_behind_another(shard: ShardClient, amount: int, **options: Any) -> list[str]:
    """Enqueue one task that runs under a limit, and `amount` that wait.

    Returns the ids of the waiting ones.
    """
    set_limit(shard, "x", concurrency=1)
    _, *parked = enqueue_limited(shard, amount + 1, "x", **options)
    shard.claim(50)
    assert get_limit(shard, "x").waiting == amount
    return parked


def shed(shard: ShardClient, **options: Any) -> tuple[str, EnqueueResult]:
    """Enqueue a task with on_full="shed"."""
    made = task_request("job", on_full="shed", **options)
    return made.id, shard.enqueue_request(made)


@pytest.mark.parametrize("strict", [False, True])
def test_a_waiting_task_makes_room_for_a_more_urgent_one(
    shard: ShardClient, *, strict: bool
) -> None:
    """The youngest is dropped; the others start in their turn."""
    parked = tasks_behind_another(shard, 3, priority="low")
    shard.set_queue_options(max_backlog=3, strict_priority=strict)

    made, receipt = shed(shard)

    assert receipt == EnqueueResult(made)
    assert [shard.state(each) for each in parked] == ["ready", "ready", "failed"]
    assert shard.task(parked[-1]).reason == "shed"
    assert (shard.queue().ready, get_limit(shard, "x").waiting) == (3, 2)


def test_an_equally_urgent_task_is_not_dropped(shard: ShardClient) -> None:
    """The new one is shed itself."""
    parked = tasks_behind_another(shard, 2)
    shard.set_queue_options(max_backlog=2)

    made, receipt = shed(shard)

    assert receipt == EnqueueResult(made, shed=True)
    assert {shard.state(each) for each in parked} == {"ready"}


def test_waiting_tasks_are_dropped_before_ready_ones(shard: ShardClient) -> None:
    """Within one priority; less urgent tasks are dropped first."""
    (parked,) = tasks_behind_another(shard, 1)
    normal, low = shard.enqueue(), shard.enqueue(priority="low")
    shard.set_queue_options(max_backlog=3)

    shed(shard, priority="critical")
    assert [shard.state(each) for each in (parked, normal, low)] == ["ready", "ready", "failed"]
    shed(shard, priority="critical")

    assert [shard.state(each) for each in (parked, normal)] == ["failed", "ready"]
    assert get_limit(shard, "x").waiting == 0


def test_waiting_tasks_of_other_queues_stay(shard: ShardClient) -> None:
    """They use no room in this one."""
    shard.set_queue_options(max_backlog=1)
    set_limit(shard, "x", concurrency=1)
    _, other = enqueue_limited(shard, 2, "x", queue="other", priority="low")
    shard.claim(5, queues="other")
    shard.enqueue()

    made, receipt = shed(shard)

    assert receipt == EnqueueResult(made, shed=True)
    assert shard.state(other) == "ready"
