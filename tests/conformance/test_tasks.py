"""Tasks and queues behave the same on every engine.

These tests take the view of a producer and a worker. tests/work covers the details on one server.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coordq import Client, connect, connect_async
from coordq.base.ids import new_id, shard_of
from coordq.engine.async_engine import open_async_engine
from coordq.errors import (
    Conflict,
    DuplicateTask,
    QueueFull,
    TaskCancelled,
    TaskFailed,
    TaskNotFound,
    WaitTimeout,
)
from coordq.work.tasks.calls.claim import claim as claim_call
from coordq.work.tasks.calls.enqueue import enqueue
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat, list_worker_claims
from coordq.work.tasks.model import TaskState
from tests.work.shard_client import ERROR, ShardClient, claim_request, task_request

pytestmark = pytest.mark.integration


@pytest.fixture
def client(engine_url: str, namespace: str) -> Iterator[Client]:
    """A client of each engine in turn."""
    with connect(engine_url, namespace=namespace) as client:
        yield client


class SimulatedWorker:
    """Claims and finishes tasks on every shard, as a worker would."""

    def __init__(self, client: Client) -> None:
        self.shards = [ShardClient(client.engine, shard) for shard in range(client.engine.shards)]

    def claim(self, amount: int = 1, **options: Any) -> list[tuple[ShardClient, Any]]:
        """Claims up to `amount` tasks."""
        found: list[tuple[ShardClient, Any]] = []
        for shard in self.shards:
            if len(found) < amount:
                claims = shard.claim(amount - len(found), **options).claims
                found += [(shard, claim) for claim in claims]
        return found

    def run(self, body: bytes = b"null", kind: str = "succeeded") -> int:
        """Finishes all ready tasks, and returns their number."""
        done = 0
        while held := self.claim(50):
            for shard, claim in held:
                assert shard.finish_one(claim, kind, body) == "ok"
            done += len(held)
        return done

    def shard_for(self, task_id: str) -> ShardClient:
        """The client of a task's shard."""
        return self.shards[shard_of(task_id)]

    def audit(self) -> None:
        """Audits every shard."""
        for shard in self.shards:
            shard.audit()


@pytest.fixture
def worker(client: Client) -> Iterator[SimulatedWorker]:
    """A simulated worker; all shards are audited after the test."""
    worker = SimulatedWorker(client)
    yield worker
    worker.audit()


def test_a_task_runs_and_its_result_is_kept(client: Client, worker: SimulatedWorker) -> None:
    """The main path."""
    handle = client.tasks.enqueue("job", {"n": 7, "text": "ünï\n\0"})
    ((shard, claim),) = worker.claim()
    assert claim.id == handle.id
    assert handle.describe().args == {"n": 7, "text": "ünï\n\0"}

    assert shard.finish_one(claim, body=b'{"sum":7}') == "ok"

    assert handle.result(timeout=60) == {"sum": 7}
    assert client.tasks.get(handle.id).state is TaskState.SUCCEEDED


@pytest.mark.long
def test_enqueue_many_is_complete_and_in_order(client: Client, worker: SimulatedWorker) -> None:
    """The tasks go to all shards, and the handles have the order of the items."""
    handles = client.tasks.enqueue_many(("job", {"n": n}) for n in range(1200))

    assert [client.tasks.get(handles[n].id).args for n in (0, 599, 1199)] == [
        {"n": 0},
        {"n": 599},
        {"n": 1199},
    ]
    assert client.queues.get("default").ready == 1200
    assert worker.run() == 1200
    assert client.queues.get("default").succeeded == 1200


def test_large_arguments_come_back_whole(client: Client, worker: SimulatedWorker) -> None:
    """They are stored apart from the task's record."""
    text = "x" * 100_000
    handle = client.tasks.enqueue("job", {"text": text})

    ((_, claim),) = worker.claim()

    assert len(claim.args) > 100_000
    assert handle.describe().args == {"text": text}


def test_a_retry_comes_back(client: Client, worker: SimulatedWorker) -> None:
    """The task is scheduled for later and keeps its error."""
    handle = client.tasks.enqueue("job")
    ((shard, claim),) = worker.claim()
    shard.finish_one(claim, "retry", delay_ms=60_000)
    assert handle.describe().state is TaskState.SCHEDULED
    assert (handle.describe().error or {})["type"] == "Boom"

    shard.make_due(claim.id)

    ((_, again),) = worker.claim()
    assert (again.id, again.attempt) == (handle.id, 2)


def test_a_delay_is_kept(client: Client, worker: SimulatedWorker) -> None:
    """The task can be claimed only when it is due."""
    handle = client.tasks.enqueue("job", delay=60)
    assert worker.claim() == []
    worker.shard_for(handle.id).make_due(handle.id)

    assert worker.claim()[0][1].id == handle.id


def test_a_dead_letter_can_be_requeued(client: Client, worker: SimulatedWorker) -> None:
    """It is listed, requeued, and runs."""
    handle = client.tasks.enqueue("job")
    worker.run(ERROR, "failed")
    with pytest.raises(TaskFailed):
        handle.result(timeout=60)
    assert [task.id for task in client.tasks.list(state="failed")] == [handle.id]

    client.tasks.retry(handle.id)

    assert worker.run(b"1") == 1
    assert handle.result(timeout=60) == 1


def test_a_waiting_task_is_cancelled(client: Client, worker: SimulatedWorker) -> None:
    """A running task is asked to stop instead."""
    waiting = client.tasks.enqueue("job")
    assert waiting.cancel().state is TaskState.CANCELLED
    with pytest.raises(TaskCancelled):
        waiting.result(timeout=60)

    running = client.tasks.enqueue("job")
    ((shard, claim),) = worker.claim()
    assert running.cancel().requested
    assert shard.heartbeat().cancelled == {claim.key}
    assert shard.finish_one(claim, "cancelled") == "ok"


@pytest.mark.quick
def test_a_unique_key_makes_one_task(client: Client, worker: SimulatedWorker) -> None:
    """The key is unique across shards."""
    first = client.tasks.enqueue("job", unique="u")
    again = client.tasks.enqueue("job", unique="u")
    assert (again.id, again.created) == (first.id, False)
    with pytest.raises(DuplicateTask):
        client.tasks.enqueue("job", unique="u", on_duplicate="reject")

    worker.run()

    assert client.tasks.enqueue("job", unique="u").created


def test_a_full_queue_refuses(client: Client, worker: SimulatedWorker) -> None:
    """The error has the depth, and the queue accepts tasks again once it is drained."""
    shards = client.engine.shards
    client.queues.set("default", max_backlog=2 * shards)
    for shard in range(shards):
        for _ in range(2):
            client.tasks.enqueue("job", id=new_id(shard))

    with pytest.raises(QueueFull) as caught:
        client.tasks.enqueue("job", on_full="reject")
    assert caught.value.depth == 2 * shards

    worker.run()
    assert client.tasks.enqueue("job", on_full="reject").created


def test_a_blocked_producer_continues(client: Client, worker: SimulatedWorker) -> None:
    """It waits until the backlog is below the limit."""
    client.queues.set("default", max_backlog=client.engine.shards)
    ids = [client.tasks.enqueue("job", id=new_id(n)).id for n in range(client.engine.shards)]
    assert len(ids) == client.engine.shards
    with ThreadPoolExecutor(1) as pool:
        producer = pool.submit(client.tasks.enqueue, "job", on_full_timeout=120)
        while not producer.done():
            worker.run()
        assert producer.result().created
    worker.run()


@pytest.mark.quick
def test_a_late_outcome_is_refused(client: Client, worker: SimulatedWorker) -> None:
    """Only the current fence can finish a task."""
    client.tasks.enqueue("job")
    ((shard, late),) = worker.claim()
    shard.expire_leases(late)
    assert shard.reclaim_expired().count == 1
    ((_, fresh),) = worker.claim(claimant="w2/1:a")

    assert fresh.fence > late.fence
    assert shard.finish_one(late) == "stale"
    assert shard.finish_one(fresh) == "ok"
    assert shard.finish_one(fresh) == "duplicate"


def test_outcome_and_next_claim_are_one_call(client: Client, worker: SimulatedWorker) -> None:
    """Repeated with the same nonce, it has one effect."""
    shard_index = client.engine.shards - 1
    for _ in range(2):
        client.tasks.enqueue("job", id=new_id(shard_index))
    shard = worker.shards[shard_index]
    held = shard.claim_only()
    outcome, then = TaskOutcome("succeeded", held.id, held.fence, b"1"), claim_request()

    first, second = (shard.finish(outcome, then=then) for _ in range(2))

    assert (first.statuses, second.statuses) == (("ok",), ("duplicate",))
    assert len(first.claimed.claims) == 1
    assert first.claimed.claims == second.claimed.claims


def test_a_claim_by_id_needs_the_current_version(client: Client, worker: SimulatedWorker) -> None:
    """Two callers that saw the same version must not both get the task."""
    handle = client.tasks.enqueue("job")
    seen = handle.describe()
    shard = worker.shard_for(handle.id)
    shard.claim_by_id(seen.id, seen.version)

    with pytest.raises(Conflict):
        shard.claim_by_id(seen.id, seen.version)


def test_priorities_are_kept(client: Client, worker: SimulatedWorker) -> None:
    """The order holds within a shard."""
    ids = [
        client.tasks.enqueue("job", id=new_id(0), priority=priority).id
        for priority in ("low", "normal", "high", "critical")
    ]

    assert [claim.id for _, claim in worker.claim(4)] == ids[::-1]


def test_a_paused_queue_gives_nothing(client: Client, worker: SimulatedWorker) -> None:
    """The pause applies to every shard."""
    client.tasks.enqueue_many([("job", {})] * 8)
    assert client.queues.pause("default").paused
    assert worker.claim(8) == []
    assert not client.queues.resume("default").paused
    assert len(worker.claim(8)) == 8


def test_a_purge_cancels_waiting_tasks(client: Client, worker: SimulatedWorker) -> None:
    """It reaches every shard."""
    client.tasks.enqueue_many([("job", {})] * 20)

    assert client.queues.purge("default") == 20
    assert worker.claim(20) == []


def test_events_record_each_state(client: Client, worker: SimulatedWorker) -> None:
    """The events of one task are in order."""
    handle = client.tasks.enqueue("job")
    worker.run()

    kinds = [
        event.kind for event in worker.shard_for(handle.id).events() if event.subject == handle.id
    ]

    assert kinds == ["ready", "running", "succeeded"]


def test_why_and_stats_cover_all_shards(client: Client, worker: SimulatedWorker) -> None:
    """The counts are sums over the shards."""
    handles = client.tasks.enqueue_many([("job", {})] * 6)

    assert "No worker is alive" in client.tasks.why(handles[0].id)
    assert client.stats().queues[0].ready == 6
    assert worker.run() == 6


def test_waiting_for_a_result_times_out(client: Client) -> None:
    """The caller stops waiting, and the task remains."""
    handle = client.tasks.enqueue("job")

    with pytest.raises(WaitTimeout):
        handle.result(timeout=0.05)
    with pytest.raises(TaskNotFound):
        client.tasks.get(new_id(0))
    handle.cancel()


async def _async_scenario(url: str, namespace: str, worker: SimulatedWorker) -> None:
    async with connect_async(url, namespace=namespace) as client:
        handle = await client.tasks.enqueue("job", {"n": 1})
        many = await client.tasks.enqueue_many([("job", {"n": n}) for n in range(30)])
        waiting = asyncio.gather(*(each.result(timeout=60) for each in [handle, *many]))
        await asyncio.sleep(0)
        done = 0
        while done < 31:
            done += await asyncio.to_thread(worker.run, b'"done"')
        assert await waiting == ["done"] * 31
        assert (await client.queues.get("default")).succeeded == 31


def test_the_async_client_does_the_same(
    engine_url: str, namespace: str, client: Client, worker: SimulatedWorker
) -> None:
    """Same names, same effects, on the same namespace."""
    assert client.namespace == namespace

    asyncio.run(_async_scenario(engine_url, namespace, worker))


def test_heartbeats_keep_claims(engine_url: str, namespace: str) -> None:
    """A claim finds its worker's lease by a hash, which each server's Lua has to compute alike."""

    async def scenario() -> None:
        async with await open_async_engine(engine_url, namespace=namespace) as engine:
            for shard in range(engine.shards):
                await engine.run(enqueue(task_request(shard=shard)))
                (held,) = (await engine.run(claim_call(shard, claim_request()))).claims
                reply = await engine.run(heartbeat(shard, HeartbeatRequest("w1", info=b"{}")))
                assert reply.held == 1
                assert await engine.run(list_worker_claims(shard, "w1")) == {held.key}

    asyncio.run(scenario())
