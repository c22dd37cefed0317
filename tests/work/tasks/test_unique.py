"""Unique keys: one unfinished task per key, which is free again exactly when it should be."""

from __future__ import annotations

import pytest

from coordq.errors import DuplicateTask
from coordq.work.tasks.calls.enqueue import EnqueueResult, check_duplicate
from coordq.work.tasks.options.model import unique_digest
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration


def key(shard: ShardClient, unique: str, name: str = "job") -> str:
    """The Redis key of a unique key."""
    return shard.key(f"unique:{unique_digest(name, unique)}")


def held(shard: ShardClient, unique: str = "u") -> bool:
    """Whether a task holds the unique key."""
    return bool(shard.execute("EXISTS", key(shard, unique)))


def test_a_second_task_with_a_key_returns_the_first(shard: ShardClient) -> None:
    """The caller gets its handle."""
    first = shard.enqueue("job", unique="u")

    assert shard.enqueue_request(task_request("job", unique="u")) == EnqueueResult(
        first, created=False
    )
    assert shard.queue().ready == 1


def test_a_second_task_in_the_same_call_returns_the_first(shard: ShardClient) -> None:
    """The first has no record yet, but it counts."""
    first, second, third = (task_request("job", unique="u") for _ in range(3))

    receipts = shard.enqueue_requests([first, second, third])

    assert receipts == [EnqueueResult(first.id)] + [EnqueueResult(first.id, created=False)] * 2
    assert shard.queue().ready == 1


def test_a_duplicate_may_be_an_error(shard: ShardClient) -> None:
    """With `on_duplicate="reject"`."""
    first = shard.enqueue("job", unique="u")
    again = task_request("job", unique="u", on_duplicate="reject")

    with pytest.raises(DuplicateTask) as caught:
        check_duplicate(again, shard.enqueue_request(again))

    assert caught.value.id == first


def test_keys_of_different_task_names_are_different(shard: ShardClient) -> None:
    """A key belongs to a task name."""
    shard.enqueue("job", unique="u")
    shard.enqueue("other", unique="u")

    assert shard.queue().ready == 2


@pytest.mark.parametrize("kind", ["succeeded", "failed", "cancelled"])
def test_the_key_is_free_when_the_task_has_ended(shard: ShardClient, kind: str) -> None:
    """However it ended."""
    shard.enqueue("job", unique="u")
    shard.finish_one(shard.claim_only(), kind)

    assert not held(shard)
    shard.enqueue("job", unique="u")


@pytest.mark.parametrize("kind", ["retry", "snooze", "release"])
def test_the_key_is_held_between_attempts(shard: ShardClient, kind: str) -> None:
    """The task has not ended."""
    first = shard.enqueue("job", unique="u")
    shard.finish_one(shard.claim_only(), kind, delay_ms=60_000)

    assert shard.enqueue_request(task_request("job", unique="u")) == EnqueueResult(
        first, created=False
    )


def test_the_key_is_free_when_a_waiting_task_is_cancelled(shard: ShardClient) -> None:
    """It will never run."""
    shard.cancel(shard.enqueue("job", unique="u"))

    assert not held(shard)


def test_the_key_is_free_when_its_queue_is_purged(shard: ShardClient) -> None:
    """Its tasks are cancelled."""
    shard.enqueue("job", unique="u")
    shard.purge()

    assert not held(shard)


def test_a_key_with_a_duration_outlives_the_task(shard: ShardClient) -> None:
    """`unique_for` allows one task in that time, however it ends."""
    first = shard.enqueue("job", unique="u", unique_for=3600)
    shard.finish_one(shard.claim_only())

    assert shard.enqueue_request(task_request("job", unique="u", unique_for=3600)) == EnqueueResult(
        first, created=False
    )
    assert 3_500_000 < shard.execute("PTTL", key(shard, "u")) <= 3_600_000


def test_a_key_with_a_duration_expires(shard: ShardClient) -> None:
    """Then it is free, though the first task may still wait."""
    shard.enqueue("job", unique="u", unique_for=3600)
    shard.execute("DEL", key(shard, "u"))

    shard.enqueue("job", unique="u", unique_for=3600)

    assert shard.queue().ready == 2


def test_a_key_whose_holder_is_gone_is_free(shard: ShardClient) -> None:
    """A record that was deleted by hand must not block its key for ever."""
    shard.execute("SET", key(shard, "u"), task_request("job").id)

    shard.enqueue("job", unique="u")


def test_a_task_does_not_free_the_key_of_another(shard: ShardClient) -> None:
    """The end of the first must not allow a third while the second is unfinished."""
    shard.enqueue("job", unique="u")
    first = shard.claim_only()
    shard.execute("DEL", key(shard, "u"))
    second = shard.enqueue("job", unique="u")
    shard.finish_one(first)

    assert shard.enqueue_request(task_request("job", unique="u")) == EnqueueResult(
        second, created=False
    )


def test_a_repeated_enqueue_after_the_end_leaves_the_key_free(shard: ShardClient) -> None:
    """It only repeats a lost reply."""
    once = task_request("job", unique="u")
    shard.enqueue_request(once)
    shard.finish_one(shard.claim_only())

    assert shard.enqueue_request(once) == EnqueueResult(once.id)

    assert not held(shard)


def test_a_repeated_enqueue_returns_its_own_task(shard: ShardClient) -> None:
    """Even if another task has the key now."""
    once = task_request("job", unique="u")
    shard.enqueue_request(once)
    shard.finish_one(shard.claim_only())
    shard.enqueue("job", unique="u")

    assert shard.enqueue_request(once) == EnqueueResult(once.id)
    assert shard.enqueue_requests([once]) == [EnqueueResult(once.id)]
    assert shard.queue().enqueued == 2


def test_a_requeued_task_holds_its_key_again(shard: ShardClient) -> None:
    """So another one is a duplicate."""
    first = shard.enqueue("job", unique="u")
    shard.finish_one(shard.claim_only(), "failed")

    shard.requeue(first)

    assert shard.enqueue_request(task_request("job", unique="u")) == EnqueueResult(
        first, created=False
    )


def test_a_requeued_task_does_not_take_its_key_from_another(shard: ShardClient) -> None:
    """It stays a dead letter, and the other task keeps the key."""
    first = shard.enqueue("job", unique="u")
    shard.finish_one(shard.claim_only(), "failed")
    second = shard.enqueue("job", unique="u")

    assert shard.requeue(first) == ["duplicate"]

    assert shard.execute("GET", key(shard, "u")).decode() == second


def test_a_task_that_found_no_room_has_no_key(shard: ShardClient) -> None:
    """Nothing happened yet."""
    shard.set_queue_options(max_backlog=1)
    shard.enqueue("job")

    assert shard.enqueue_request(task_request("job", unique="u")).no_room

    assert not held(shard)
