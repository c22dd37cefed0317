"""Unique keys: what happens to a waiting task when another one comes with its key."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Agent, Client, Context, Snooze
from coordq.errors import InvalidOption
from coordq.testing import run_burst
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.enqueue import EnqueueResult
from coordq.work.tasks.options.typed import OnDuplicate
from tests.work.limits.limit_helpers import get_limit, set_limit
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration

LARGE = {"text": "x" * 5_000}


def args_of(shard: ShardClient, task_id: str) -> Any:
    """The arguments with which a task would run."""
    return shard.task(task_id).args


def enqueue_again(
    shard: ShardClient, mode: str, args: dict[str, Any], **options: Any
) -> EnqueueResult:
    """Enqueue another task with the same key."""
    return shard.enqueue_request(task_request(args=args, unique="k", on_duplicate=mode, **options))


def claim_all(shard: ShardClient) -> list[Claim]:
    """Claim all tasks that may start now."""
    return list(shard.claim(10).claims)


@pytest.mark.parametrize("mode", ["replace", "keep-last"])
@pytest.mark.parametrize("second", [{"n": 2}, LARGE])
def test_a_waiting_task_gets_the_new_arguments(
    shard: ShardClient, mode: str, second: dict[str, Any]
) -> None:
    """It keeps its id, position and age; its size is updated."""
    for first in ({"n": 1}, LARGE):
        receipt = enqueue_again(shard, mode, first)
        other = enqueue_again(shard, mode, second)

        assert other == EnqueueResult(receipt.id, created=False)
        assert args_of(shard, receipt.id) == second
        assert shard.event_kinds(receipt.id)[-1] == "replaced"
        shard.audit()
        (held,) = claim_all(shard)
        shard.finish_one(held)


def test_a_running_task_is_not_replaced(shard: ShardClient) -> None:
    """Its handler has the old arguments; the new task is not enqueued, as with return."""
    first = enqueue_again(shard, "replace", {"n": 1})
    held = shard.claim_only()

    other = enqueue_again(shard, "replace", {"n": 2})

    assert (other.created, other.id) == (False, first.id)
    assert held.args == b'{"n":1}'
    assert args_of(shard, first.id) == {"n": 1}


def test_keep_last_runs_one_and_keeps_one(shard: ShardClient) -> None:
    """The latest arguments count; the second task starts when the first has ended."""
    first = enqueue_again(shard, "keep-last", {"n": 1})
    held = shard.claim_only()
    second = enqueue_again(shard, "keep-last", {"n": 2})
    third = enqueue_again(shard, "keep-last", {"n": 3})

    assert held.id == first.id
    assert (second.created, third.id) == (True, second.id)
    assert claim_all(shard) == []
    shard.finish_one(held)
    (last,) = claim_all(shard)
    assert (last.id, last.args) == (second.id, b'{"n":3}')
    shard.finish_one(last)
    assert shard.execute("EXISTS", shard.key(f"unique:{last.spec.unique}")) == 0


def test_keep_last_waits_for_a_crashed_run(shard: ShardClient) -> None:
    """That one runs again first, and never beside the next."""
    enqueue_again(shard, "keep-last", {"n": 1})
    held = shard.claim_only()
    enqueue_again(shard, "keep-last", {"n": 2})
    shard.claim(10)

    shard.release(held, reason="crash")

    assert [each.id for each in claim_all(shard)] == [held.id]


def test_different_keys_do_not_wait_for_each_other(shard: ShardClient) -> None:
    """Each has its own limit."""
    for key in "abc":
        shard.enqueue_request(task_request(unique=key, on_duplicate="keep-last"))

    assert len(claim_all(shard)) == 3


def test_debounce_waits_again_after_each_task(shard: ShardClient) -> None:
    """One task runs, with the latest arguments."""
    first = enqueue_again(shard, "debounce", {"n": 1}, delay=60)
    shard.execute("ZADD", shard.key("due"), shard.now_ms() + 30_000, first.id)

    other = enqueue_again(shard, "debounce", {"n": 2}, delay=60)

    left_ms = shard.task(first.id).due_in_ms
    assert (other.created, other.id) == (False, first.id)
    assert left_ms is not None
    assert 31_000 < left_ms <= 60_000
    assert args_of(shard, first.id) == {"n": 2}


def test_debounce_does_not_wait_for_ever(shard: ShardClient) -> None:
    """unique_for limits it, counted from the first task; by default ten delays."""
    first = enqueue_again(shard, "debounce", {"n": 1}, delay=60, unique_for=100)
    unique = shard.key(f"unique:{shard.task(first.id).spec.unique}")
    shard.execute("PEXPIRE", unique, 30_000)

    enqueue_again(shard, "debounce", {"n": 2}, delay=60, unique_for=100)

    left_ms = shard.task(first.id).due_in_ms
    assert left_ms is not None
    assert left_ms <= 30_000
    assert (
        task_request(unique="k", delay=6, on_duplicate="debounce").template.spec.unique_ms == 60_000
    )


def test_debounce_starts_again_once_it_has_run(shard: ShardClient) -> None:
    """The key belongs to the waiting task, not to the running one."""
    first = enqueue_again(shard, "debounce", {"n": 1}, delay=60)
    shard.make_due(first.id)
    held = shard.claim_only()

    second = enqueue_again(shard, "debounce", {"n": 2}, delay=60)

    assert held.id == first.id
    assert second.created
    assert shard.state(second.id) == "scheduled"


def test_throttle_allows_one_task_per_period(shard: ShardClient) -> None:
    """Even after it has ended."""
    first = enqueue_again(shard, "throttle", {"n": 1}, unique_for=60)
    shard.finish_one(shard.claim_only())

    other = enqueue_again(shard, "throttle", {"n": 2}, unique_for=60)

    assert (other.created, other.id) == (False, first.id)


@pytest.mark.parametrize("mode", ["replace", "keep-last", "debounce"])
def test_in_a_batch_the_latest_arguments_count(shard: ShardClient, mode: str) -> None:
    """Even if no task had the key before."""
    options: dict[str, Any] = {"delay": 60} if mode == "debounce" else {}
    orders = [
        task_request(args={"n": n}, unique="k", on_duplicate=mode, **options) for n in range(5)
    ]

    receipts = shard.enqueue_requests(orders)

    assert {receipt.id for receipt in receipts} == {orders[0].id}
    assert args_of(shard, orders[0].id) == {"n": 4}


def test_a_refused_batch_replaces_nothing(shard: ShardClient) -> None:
    """It does not change arguments of waiting tasks either."""
    from coordq.errors import QueueFull

    first = enqueue_again(shard, "replace", {"n": 1})
    shard.set_queue_options(max_backlog=2)
    orders = [
        task_request(args={"n": 2}, unique="k", on_duplicate="replace"),
        *(task_request() for _ in range(3)),
    ]

    with pytest.raises(QueueFull):
        shard.enqueue_requests(orders, on_full="reject")

    assert args_of(shard, first.id) == {"n": 1}


@pytest.mark.parametrize(
    "options",
    [
        {"on_duplicate": "throttle"},
        {"on_duplicate": "debounce"},
        {"on_duplicate": "keep-last", "unique_for": 5},
        {"on_duplicate": "newest"},
    ],
)
def test_modes_without_a_needed_option_are_refused(options: dict[str, Any]) -> None:
    """The message names the option."""
    with pytest.raises(InvalidOption):
        task_request(unique="k", **options)


def test_explain_names_the_run_with_the_same_key(shard: ShardClient) -> None:
    """Nobody has set this limit, so it is not mentioned."""
    from coordq.work.explain.sentences import explain_task

    enqueue_again(shard, "keep-last", {"n": 1})
    shard.claim_only()
    second = enqueue_again(shard, "keep-last", {"n": 2})
    shard.claim(10)
    parked = shard.details(second.id).limit_wait

    assert parked is not None
    assert parked.view.limiter.startswith("once:")
    assert get_limit(shard, parked.view.limiter).running == 1
    assert "No worker" in explain_task(shard.details(second.id), [])


@pytest.mark.parametrize("mode", ["replace", "debounce", "keep-last"])
@pytest.mark.parametrize("progress", ["step", "checkpoint"])
def test_a_task_with_stored_progress_keeps_its_arguments(
    client: Client, mode: OnDuplicate, progress: str
) -> None:
    """It would go on from what it did for the old arguments, and the new ones would be lost."""
    agent = Agent("indexer")

    @agent.task(unique="index", on_duplicate=mode, delay=3600)
    async def index(ctx: Context, text: str) -> None:
        await (ctx.step("read", str, text) if progress == "step" else ctx.checkpoint(text))
        raise Snooze(3600)

    first = index.enqueue(client, "old")
    client.tasks.retry(first.id)  # skips the delay
    run_burst(client, agent)

    second = index.enqueue(client, "new")

    assert first.describe().args == {"text": "old"}
    assert second.created is (mode != "replace")


@pytest.mark.parametrize(("delay", "state"), [(60, "ready"), (90, "scheduled")])
def test_a_debounced_task_that_is_ready_waits_again_only_for_another_delay(
    shard: ShardClient, delay: int, state: str
) -> None:
    """Otherwise steady calls would keep taking it from the workers."""
    task_id = enqueue_again(shard, "debounce", {"n": 1}, delay=60).id
    shard.make_due(task_id)
    shard.promote()

    enqueue_again(shard, "debounce", {"n": 2}, delay=delay)

    assert (shard.state(task_id), args_of(shard, task_id)) == (state, {"n": 2})


def test_a_task_that_moves_to_another_queue_leaves_the_others_behind(shard: ShardClient) -> None:
    """Its entry goes, also if it has become ready after a delay."""
    moved = enqueue_again(shard, "replace", {}, delay=60).id
    shard.make_due(moved)
    shard.promote()
    other = shard.enqueue()

    enqueue_again(shard, "replace", {}, queue="fast")

    assert [held.id for held in claim_all(shard)] == [other]
    assert shard.claim_only(queues="fast").id == moved


def test_a_replaced_task_keeps_its_place_in_its_ordered_key(shard: ShardClient) -> None:
    """Even if its new priority moves it to another ready list."""
    set_limit(shard, "order", ordered=True)
    first = shard.enqueue(limits=["order"])
    second = enqueue_again(shard, "replace", {}, limits=["order"]).id
    third = shard.enqueue(limits=["order"])

    enqueue_again(shard, "replace", {}, limits=["order"], priority="high")

    assert get_limit(shard, "order").waiting == 2
    for task_id in (first, second, third):
        (held,) = claim_all(shard)
        assert held.id == task_id
        shard.finish_one(held)


def test_a_task_leaves_its_ordered_key_with_a_call_that_has_none(shard: ShardClient) -> None:
    """It no longer waits for the earlier tasks of that key."""
    set_limit(shard, "order", ordered=True)
    first = shard.enqueue(limits=["order"])
    second = enqueue_again(shard, "replace", {}, limits=["order"]).id

    enqueue_again(shard, "replace", {})

    assert {held.id for held in claim_all(shard)} == {first, second}


def test_a_later_call_may_give_the_key_a_lifetime(shard: ShardClient) -> None:
    """It counts from now if the first call had none."""
    enqueue_again(shard, "replace", {})

    enqueue_again(shard, "replace", {}, unique_for=600)

    (key,) = (name for name in shard.keys_of_shard() if ":unique:" in name)
    assert 0 < shard.execute("TTL", key) <= 600


def test_keep_last_does_not_wait_for_a_task_that_has_ended(shard: ShardClient) -> None:
    """Even if that task still holds the key for a time."""
    first = enqueue_again(shard, "return", {"n": 1}, unique_for=600)
    shard.finish_one(shard.claim_by_id(first.id))

    second = enqueue_again(shard, "keep-last", {"n": 2})

    assert [held.id for held in claim_all(shard)] == [second.id]
