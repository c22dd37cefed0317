"""The bounds of a queue hold for all shards together, wherever its tasks have to be."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from coordq import Client, new_id
from coordq.engine.async_engine import open_async_engine
from coordq.errors import QueueFull
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.services.scheduler import Scheduler
from coordq.work.tasks.options.typed import Priority
from coordq.work.tasks.shards.api import rebalance, shed_for
from coordq.work.tasks.shards.calls import Backlog, check_can_fit, room_for, size_of
from coordq.work.tasks.shards.placement import shard_of_schedule
from tests.lost_reply import late_repeat, run_sync
from tests.proxy import LossyProxy
from tests.stepping import stepped
from tests.waiting import wait_until
from tests.work.shard_client import task_request
from tests.work.tasks.shards.sharded_namespace import SHARDS, ShardedNamespace

pytestmark = pytest.mark.integration


def offer(client: Client, shard: int, text: str = "") -> bool:
    with suppress(QueueFull):
        client.tasks.enqueue("job", {"text": text}, id=new_id(shard), on_full="reject")
        return True
    return False


def test_a_task_is_taken_exactly_when_the_queue_has_room(shards: ShardedNamespace) -> None:
    """Random enqueues, claims and new bounds, against one counter."""
    random, waiting = Random(0), 0
    for bound in (1, 9, 2, 5):
        assert shards.client.queues.set("default", max_backlog=bound).max_backlog == bound
        for shard in random.choices(range(SHARDS), (1, 6, 1, 1), k=40):
            if random.random() < 0.3:
                waiting -= len(shards.claim(shard, 1))
            else:
                assert offer(shards.client, shard) == (waiting < bound)
                waiting += waiting < bound


def test_racing_producers_fill_the_queue_exactly(shards: ShardedNamespace) -> None:
    """They divide the room at the same time."""
    shards.client.queues.set("default", max_backlog=21)
    with ThreadPoolExecutor(6) as pool:
        assert sum(pool.map(lambda n: offer(shards.client, n % SHARDS), range(40))) == 21


@pytest.mark.parametrize("calls", range(1, 2 * SHARDS))
def test_a_frozen_producer_neither_keeps_nor_doubles_room(
    shards: ShardedNamespace, calls: int
) -> None:
    """It stops after any call, and goes on when another has the room. Each call arrives twice."""
    shards.client.queues.set("default", max_backlog=1)
    frozen = rebalance(stepped(shards.client.engine), room_for([task_request(shard=2)]), 1)
    key = shards[0].key("queue:default")
    call = frozen.send(None)
    with suppress(StopIteration):
        for done in range(2 * SHARDS):
            if done == calls:
                shards[0].execute("HSET", key, "share", "2 0 0 1")  # its lock has expired
                assert offer(shards.client, 1)
            reply, _ = shards[0].run(call), shards[0].run(call)
            call = frozen.send(reply)

    assert not offer(shards.client, 2)


def test_one_task_or_one_bulk_may_take_all_the_room(shards: ShardedNamespace) -> None:
    """Both are larger than a quarter. A bulk that is too large leaves nothing behind."""
    client = shards.client
    client.queues.set("default", max_bytes=1000, max_backlog=8)
    assert [offer(client, shard, "x" * 600) for shard in (1, 2)] == [True, False]
    with pytest.raises(QueueFull, match="1 of 8"):
        client.tasks.enqueue_many([("job", {})] * 8, limits=["api"], on_full="reject")
    client.tasks.enqueue_many([("job", {})] * 7, limits=["api"], on_full="reject")

    assert client.queues.get("default").ready == 8


def test_a_producer_gets_the_room_of_another_shard(shards: ShardedNamespace) -> None:
    """Nothing happens on its own shard while it waits."""
    shards.client.queues.set("default", max_backlog=1)
    offer(shards.client, 1)
    with ThreadPoolExecutor(1) as pool:
        producer = pool.submit(shards.client.tasks.enqueue, "job", id=new_id(2))
        key = shards[2].key("queue:default")
        wait_until(lambda: shards[2].execute("HGET", key, "wanted"), what="the producer")
        shards.claim(1)

        assert producer.result().created


def test_an_urgent_task_sheds_one_of_another_shard(shards: ShardedNamespace) -> None:
    """But only when the whole queue is full."""
    shards.client.queues.set("default", max_backlog=2)
    priorities: list[Priority] = ["low", "high", "high", "high"]
    handles = [
        shards.client.tasks.enqueue("job", id=new_id(shard), priority=priority, on_full="shed")
        for shard, priority in enumerate(priorities)
    ]

    assert [one.describe().state for one in handles] == ["failed", "ready", "ready", "failed"]


def test_a_repeated_call_sheds_once(shards: ShardedNamespace, proxy: LossyProxy) -> None:
    """Its reply was lost."""
    ids = [shards[0].enqueue(priority="low") for _ in range(2)]
    call = shed_for(stepped(shards.client.engine), task_request()).send(None)

    with late_repeat(shards[0], proxy, call.script, lambda: None):
        assert run_sync(proxy.url, shards.client.namespace, call) == 1

    assert [shards.state(one) for one in ids] == ["ready", "failed"]


def test_a_schedule_has_all_the_room(
    shards: ShardedNamespace, redis_url: str, namespace: str
) -> None:
    """All its runs are on one shard."""
    client, scheduler, shard = shards.client, Scheduler(), shard_of_schedule("often", SHARDS)

    async def fire() -> int:
        async with await open_async_engine(f"{redis_url}?shards=4", namespace=namespace) as engine:
            await scheduler.run_on_shard(LeadershipTerm(engine, name="", epoch=0), shard)
        return scheduler.counts["skipped"]

    client.queues.set("default", max_backlog=1)
    client.schedules.add("often", "job", every=1, overlap="queue", on_full="reject")
    client.schedules.trigger("often")
    with pytest.raises(QueueFull):
        client.schedules.trigger("often")
    client.queues.set("default", max_backlog=2)
    wait_until(lambda: asyncio.run(fire()), what="a skipped occurrence")

    assert client.queues.get("default").ready == 2


def test_an_empty_shard_of_a_full_queue_advises_a_retry(shards: ShardedNamespace) -> None:
    """Whether waiting can help depends on the whole queue, not on the shard that refuses."""
    client = shards.client
    client.queues.set("default", max_backlog=1)
    client.schedules.add("hourly", "job", every=3600, on_full="reject")
    empty_shard = shard_of_schedule("hourly", SHARDS)
    assert offer(client, (empty_shard + 1) % SHARDS)

    with pytest.raises(QueueFull) as single:
        client.tasks.enqueue("job", id=new_id(empty_shard), on_full="reject")
    with pytest.raises(QueueFull) as triggered:
        client.schedules.trigger("hourly")

    assert (single.value.depth, single.value.retry_after) == (1, 1)
    assert (triggered.value.depth, triggered.value.retry_after) == (1, 1)


def test_what_never_fits_gets_no_time_for_a_retry(shards: ShardedNamespace) -> None:
    """A producer that follows `retry_after` would try for ever."""
    client = shards.client
    client.queues.set("default", max_bytes=100)

    with pytest.raises(QueueFull) as rejected:
        client.tasks.enqueue("job", {"text": "x" * 100}, on_full="reject")
    assert offer(client, 1)
    with pytest.raises(QueueFull) as skip_replica_wait:
        client.tasks.enqueue("job", {"text": "x" * 100}, on_full="wait")

    assert (rejected.value.depth, rejected.value.retry_after) == (0, None)
    assert (skip_replica_wait.value.depth, skip_replica_wait.value.retry_after) == (1, None)


def test_a_task_of_exactly_max_bytes_fits(shards: ShardedNamespace) -> None:
    """Python and Lua must count a task's bytes alike, or the producer would try without end."""
    request = task_request()
    shards[0].enqueue_request(request)
    size = shards.client.queues.get("default").bytes
    empty = Backlog(version=0, tasks=0, bytes=0, max_backlog=0, resume_at=0, max_bytes=size)

    assert size_of(request) == size
    assert empty.has_room(1, size)
    assert not empty.has_room(1, size + 1)
    check_can_fit(empty, request)


def test_a_task_larger_than_its_queue_sheds_no_other(shards: ShardedNamespace) -> None:
    """No shard could make enough room for it."""
    client = shards.client
    client.queues.set("default", max_bytes=1000)
    low = client.tasks.enqueue("job", id=new_id(1), priority="low")

    large = client.tasks.enqueue("job", {"text": "x" * 1500}, id=new_id(2), on_full="shed")

    assert (low.describe().state, large.describe().reason) == ("ready", "shed")


@pytest.mark.quick
def test_a_queue_above_its_bound_sheds_one_task_of_any_shard(shards: ShardedNamespace) -> None:
    """It only has to stay as large as it is."""
    client = shards.client
    for _ in range(4):
        client.tasks.enqueue("job", id=new_id(1), priority="low")
    client.queues.set("default", max_backlog=2)

    urgent = client.tasks.enqueue("job", id=new_id(2), on_full="shed")

    assert (urgent.describe().state, client.dead_letters.count()) == ("ready", 1)


def test_a_batch_needs_room_in_each_queue_only_for_its_tasks_there(
    shards: ShardedNamespace,
) -> None:
    """Each queue takes one task, and gets one."""
    client = shards.client
    for queue in "ab":
        client.queues.set(queue, max_backlog=1)
    items: Any = [("job", {}, {"queue": queue, "id": new_id(1)}) for queue in "ab"]

    handles = client.tasks.enqueue_many(items, on_full="reject")

    assert [handle.describe().state for handle in handles] == ["ready", "ready"]
    assert client.queues.get("a").is_full


@pytest.mark.parametrize("room", [0, 1, 2])
def test_dead_letters_get_the_room_of_all_shards_in_their_order(
    shards: ShardedNamespace, room: int
) -> None:
    """Their own shard has no share of it yet."""
    client = shards.client
    ids = []
    for shard in (1, 1):
        ids.append(shards[shard].enqueue())
        shards.finish(shards[shard].claim_only(), "failed")
    shards[0].enqueue()
    client.queues.set("default", max_backlog=1 + room)

    assert client.dead_letters.requeue(everything=True) == room
    assert [shards.state(one) for one in ids] == ["ready"] * room + ["failed"] * (2 - room)
