"""Which task is next: by priority with aging, or strictly; in a ready list by age."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.base.ids import new_id
from coordq.work.tasks.options.table import PRIORITIES
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration

HOUR_MS = 3_600_000
MINUTE_MS = 60_000


def aged_id(shard: ShardClient, age_ms: int) -> str:
    """An id that was made so long ago."""
    digits = "0123456789abcdefghijklmnopqrstuv"
    moment, text = shard.now_ms() - age_ms, ""
    for _ in range(9):
        moment, digit = divmod(moment, 32)
        text = digits[digit] + text
    return text + new_id()[9:]


def enqueue_aged(shard: ShardClient, priority: str, age_ms: int = 0, **options: Any) -> str:
    """Enqueue a task that was created so long ago."""
    made = task_request(id=aged_id(shard, age_ms), priority=priority, **options)
    shard.enqueue_request(made)
    return made.id


def order_of(shard: ShardClient, amount: int, **how: Any) -> list[str]:
    """The ids in the order in which single claims return them."""
    return [shard.claim_only(**how).id for _ in range(amount)]


def test_urgent_tasks_are_first(shard: ShardClient) -> None:
    """Among tasks of the same age."""
    ids = [enqueue_aged(shard, priority) for priority in reversed(PRIORITIES)]

    assert order_of(shard, 4) == list(reversed(ids))


def test_a_ready_list_is_first_in_first_out(shard: ShardClient) -> None:
    """For single claims and large ones."""
    ids = [shard.enqueue() for _ in range(20)]

    assert order_of(shard, 5) + [each.id for each in shard.claim(15).claims] == ids


@pytest.mark.parametrize(
    ("urgent", "patient", "head_start_ms"),
    [
        ("critical", "high", HOUR_MS - 10 * MINUTE_MS),
        ("high", "normal", 10 * MINUTE_MS),
        ("normal", "low", 10 * MINUTE_MS),
        ("critical", "low", HOUR_MS + 10 * MINUTE_MS),
    ],
)
def test_low_priorities_are_overtaken_for_a_limited_time(
    shard: ShardClient, urgent: str, patient: str, head_start_ms: int
) -> None:
    """No task waits for ever: age makes up for priority."""
    young = enqueue_aged(shard, patient, head_start_ms - MINUTE_MS)
    fresh = enqueue_aged(shard, urgent)
    assert order_of(shard, 2) == [fresh, young]

    old = enqueue_aged(shard, patient, head_start_ms + MINUTE_MS)
    fresh = enqueue_aged(shard, urgent)
    assert order_of(shard, 2) == [old, fresh]


def test_strict_queues_do_not_age(shard: ShardClient) -> None:
    """Tasks of low priority may wait for ever there."""
    shard.set_queue_options(strict_priority=True)
    old = enqueue_aged(shard, "low", 365 * 24 * HOUR_MS)
    fresh = enqueue_aged(shard, "normal")

    assert order_of(shard, 2) == [fresh, old]


def test_a_queue_can_become_strict_and_back(shard: ShardClient) -> None:
    """Waiting tasks are ranked again."""
    old = enqueue_aged(shard, "low", 24 * HOUR_MS)
    enqueue_aged(shard, "critical", 2 * MINUTE_MS)
    first = enqueue_aged(shard, "critical", 3 * MINUTE_MS)
    shard.set_queue_options(strict_priority=True)
    assert order_of(shard, 1) != [old]
    shard.set_queue_options(strict_priority=False)
    assert order_of(shard, 1) == [old]
    assert order_of(shard, 1) == [first]


def test_task_names_have_no_priority(shard: ShardClient) -> None:
    """Each name has its own ready list; the oldest task of all is first."""
    ids = [enqueue_aged(shard, "normal", age) for age in (500_000, 400_000, 300_000)]
    other = task_request("another", id=aged_id(shard, 450_000))
    shard.enqueue_request(other)

    taken = [shard.claim_only(served=("job", "another")).id for _ in range(4)]

    assert taken == [ids[0], other.id, ids[1], ids[2]]


def test_a_large_claim_alternates_between_ready_lists(shard: ShardClient) -> None:
    """It checks the others after every eight tasks, so none waits for all of it."""
    for _ in range(50):
        shard.enqueue("a")
        shard.enqueue("b")

    names = [each.name for each in shard.claim(40, served=("a", "b")).claims]

    assert 16 <= names.count("a") <= 24


def test_a_retried_task_ages_from_its_retry(shard: ShardClient) -> None:
    """Old tasks that fail repeatedly do not delay new ones."""
    old = enqueue_aged(shard, "normal", HOUR_MS)
    shard.finish_one(shard.claim_only(), "retry", delay_ms=0)
    shard.promote()
    middle = enqueue_aged(shard, "normal", MINUTE_MS)
    shard.enqueue("another")

    # it is in the same ready list, behind the tasks that were there when it returned
    assert order_of(shard, 2) == [old, middle]


@pytest.mark.parametrize("options", [{}, {"total_timeout": 3600}], ids=["plain", "general"])
def test_tasks_from_a_clock_that_is_ahead_keep_their_place(
    shard: ShardClient, options: dict[str, Any]
) -> None:
    ahead = [enqueue_aged(shard, "normal", -2 * HOUR_MS, name="a", **options) for _ in range(3)]
    later = enqueue_aged(shard, "normal", name="b")

    assert order_of(shard, 4, served="ab") == [*ahead, later]
    shard.audit()


def test_a_released_task_from_such_a_clock_does_not_hold_up_its_list(shard: ShardClient) -> None:
    ahead = enqueue_aged(shard, "normal", -2 * HOUR_MS, name="a")
    shard.release(shard.claim_only(served="a"))
    later = enqueue_aged(shard, "normal", name="b")

    assert order_of(shard, 2, served="ab") == [ahead, later]
