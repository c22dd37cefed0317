"""The setting `fair` of a queue: tenants take turns, or the oldest task is next."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.errors import InvalidOption
from coordq.work.tasks.queues.calls import Queue
from coordq.work.tasks.tenants import calls
from tests.work.limits.limit_helpers import set_limit
from tests.work.shard_client import ShardClient
from tests.work.tasks.tenants.found import find_tenant
from tests.work.tasks.tenants.test_turns import claimed_tenants, enqueue_for, set_weights
from tests.work.tasks.test_priority import MINUTE_MS
from tests.work.tasks.test_priority import enqueue_aged as enqueue_with_priority

pytestmark = pytest.mark.integration


def enqueue_aged(
    shard: ShardClient, minutes: int, *, priority: str = "normal", **options: Any
) -> str:
    """Enqueue a task that was created `minutes` ago."""
    return enqueue_with_priority(shard, priority, minutes * MINUTE_MS, **options)


def enqueue_ages(shard: ShardClient, **ages: list[int]) -> None:
    """Enqueue tasks of tenants, each so many minutes old."""
    for tenant, minutes in ages.items():
        for age in sorted(minutes, reverse=True):
            enqueue_aged(shard, age, tenant=tenant)


def tenants_by_rank(shard: ShardClient) -> list[str]:
    """The tenants in the ready list, the next one first."""
    return [
        name.decode() for name in shard.execute("ZRANGE", shard.key("fair:default:2job~"), 0, -1)
    ]


@pytest.mark.parametrize("at_once", [1, 4, 100])
def test_without_turns_the_oldest_task_is_next(shard: ShardClient, at_once: int) -> None:
    """Whatever its tenant, and however many tasks a claim takes."""
    shard.set_queue_options(fair=False)
    set_weights(shard, a=5)
    enqueue_ages(shard, a=[9, 3, 2], b=[8, 7, 1], c=[5])

    assert claimed_tenants(shard, 7, at_once) == ["a", "b", "b", "c", "a", "a", "b"]
    assert shard.queue().ready == 0
    assert tenants_by_rank(shard) == []


def test_turns_can_be_switched_while_tasks_wait(shard: ShardClient) -> None:
    """The next claim uses the new setting; no task is moved, and no tenant has a debt."""
    enqueue_ages(shard, a=list(range(20, 30)), b=[9, 8, 7, 6])
    assert set(claimed_tenants(shard, 4)) == {"a", "b"}

    assert not shard.set_queue_options(fair=False).fair
    assert claimed_tenants(shard, 3) == ["a", "a", "a"]
    assert shard.set_queue_options(fair=True).fair

    assert sorted(claimed_tenants(shard, 2)) == ["a", "b"]


def test_an_unchanged_setting_moves_no_tenant(shard: ShardClient) -> None:
    """Tenants keep the turns for which they have waited."""
    enqueue_ages(shard, a=[9, 8, 7], b=[6, 5])
    before = tenants_by_rank(shard)
    scores = [shard.execute("ZSCORE", shard.key("fair:default:2job~"), name) for name in before]

    shard.set_queue_options(fair=True, max_backlog=100)

    assert scores == [
        shard.execute("ZSCORE", shard.key("fair:default:2job~"), name) for name in before
    ]
    assert shard.queue().fair


def test_the_setting_is_independent_of_the_others(shard: ShardClient) -> None:
    """Changing another one keeps it, and queues without it are fair."""
    shard.set_queue_options(max_backlog=10, fair=False)
    assert (
        shard.set_queue_options(strict_priority=True).fair,
        shard.set_queue_options(resume_at=5).max_backlog,
    ) == (
        False,
        10,
    )
    assert shard.execute("HGET", shard.key("queue:default"), "settings") == b"0 1 10 5 0 1"

    shard.set_queue_options(fair=True)

    assert shard.execute("HGET", shard.key("queue:default"), "settings") == b"0 1 10 5 0"


def test_priorities_come_before_age(shard: ShardClient) -> None:
    """All tenants together rank by their oldest task, like any ready list."""
    shard.set_queue_options(fair=False, strict_priority=True)
    enqueue_aged(shard, 90, tenant="a")
    enqueue_aged(shard, 1, tenant="b", priority="critical")
    enqueue_aged(shard, 50)

    assert claimed_tenants(shard, 3) == ["b", "a", ""]


def test_a_task_whose_worker_was_lost_is_next(shard: ShardClient) -> None:
    """It returns to the front of its ready list, with its age."""
    shard.set_queue_options(fair=False)
    enqueue_ages(shard, a=[9, 8], b=[5])
    held = shard.claim_only()

    shard.release(held)

    assert tenants_by_rank(shard) == ["a", "b"]
    assert shard.claim_only().id == held.id


def test_a_task_returns_from_a_limit_with_its_age(shard: ShardClient) -> None:
    """The limit releases the oldest one first."""
    shard.set_queue_options(fair=False)
    set_limit(shard, "tenant:a", concurrency=1)
    enqueue_ages(shard, a=[9, 8], b=[5, 4])

    assert claimed_tenants(shard, 4, 4) == ["a", "b", "b"]


def test_a_cancelled_task_brings_no_other_forward(shard: ShardClient) -> None:
    """Its entry is skipped, at its own age."""
    shard.set_queue_options(fair=False)
    ids = [enqueue_aged(shard, age, tenant="a") for age in (90, 80)]
    enqueue_aged(shard, 85, tenant="b")
    shard.cancel(ids[0])

    assert claimed_tenants(shard, 2, 2) == ["b", "a"]


def test_weights_and_counts_are_kept(shard: ShardClient) -> None:
    """They are used again when turns are switched on."""
    shard.set_queue_options(fair=False)
    enqueue_for(shard, "a", 2)
    set_weights(shard, a=4)
    shard.claim_only()

    assert find_tenant(shard, "a") == calls.TenantView("a", 4, started=1, backlog=1)
    assert shard.details(enqueue_for(shard, "a")[0]).tenant_position is None


@pytest.mark.parametrize("fair", [1, 0, "yes", 2.0])
def test_an_invalid_setting_is_refused(shard: ShardClient, fair: Any) -> None:
    """Nothing is sent."""
    with pytest.raises(InvalidOption, match="use True or False"):
        shard.set_queue_options(fair=fair)


def test_a_queue_is_fair_if_all_its_shards_are() -> None:
    """It must be visible that a change has reached only some of them."""
    from coordq.work.tasks.queues.calls import merge_queues, read_queue

    parts: list[Queue] = [
        read_queue("q", ["settings", settings], -1) for settings in ("0 0 0 0 0", "0 0 0 0 0 1")
    ]

    assert [part.fair for part in parts] == [True, False]
    assert not merge_queues(parts).fair
