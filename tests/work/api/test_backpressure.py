"""At a full queue, producers wait, are rejected, or shed the least urgent task."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import coordq
from coordq import Client, TaskState
from coordq.errors import QueueFull, TaskFailed
from coordq.testing import InProcessWorker
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async
from tests.work.manual_worker import claim_task, succeed

pytestmark = pytest.mark.integration


def is_blocked(server: Server, amount: int = 1) -> bool:
    """Returns whether at least `amount` connections are blocked in BLPOP."""
    listed: bytes = server.ask("CLIENT", "LIST")
    return listed.count(b"cmd=blpop") >= amount


def fill(client: Client, max_backlog: int, resume_at: int | None = None) -> None:
    """Fills the queue "small" to its max_backlog."""
    client.queues.set("small", max_backlog=max_backlog, resume_at=resume_at)
    client.tasks.enqueue_many([("job", {"n": n}) for n in range(max_backlog)], queue="small")


def test_a_refusal_names_the_depth(client: Client) -> None:
    """QueueFull says how full, and when to come back: a web service can answer 503 with it."""
    fill(client, max_backlog=2)

    with pytest.raises(QueueFull, match="2 of 2 tasks are waiting") as caught:
        client.tasks.enqueue("job", queue="small", on_full="reject")
    assert (caught.value.queue, caught.value.depth, caught.value.max_backlog) == ("small", 2, 2)
    assert caught.value.retry_after > 0


def test_a_limit_in_bytes_refuses_as_well(client: Client) -> None:
    """max_bytes bounds memory, whatever the number of tasks."""
    client.queues.set("small", max_bytes=1_000)
    client.tasks.enqueue("job", {"text": "x" * 2_000}, queue="small", on_full="force")

    with pytest.raises(QueueFull, match="bytes"):
        client.tasks.enqueue("job", queue="small", on_full="reject")


def test_a_task_that_can_never_fit_is_not_told_to_come_back(client: Client) -> None:
    """Neither waiting nor more workers make room in a queue that is empty."""
    client.queues.set("small", max_bytes=1_000)

    with pytest.raises(QueueFull, match="does not fit into the empty queue"):
        client.tasks.enqueue("job", {"text": "x" * 2_000}, queue="small", on_full="reject")


@pytest.mark.parametrize("shards", [1, 4])
def test_a_task_that_can_never_fit_does_not_wait(
    redis_url: str, namespace: str, shards: int
) -> None:
    """Nor does it wait for its turn behind a smaller task of the same call."""
    large = {"text": "x" * 2_000}
    refusal = "does not fit into the empty queue 'small'"
    agent = coordq.Agent("parent")

    @agent.task(max_attempts=1)
    async def spawn_large(ctx: coordq.Context) -> None:
        await ctx.spawn("job", large, queue="small")

    with coordq.connect(f"{redis_url}?shards={shards}", namespace=namespace) as client:
        client.queues.set("small", max_bytes=1_000)
        fill(client, max_backlog=1)

        with pytest.raises(QueueFull, match=refusal):
            client.tasks.enqueue("job", large, queue="small")
        with pytest.raises(QueueFull, match=refusal):
            client.tasks.enqueue_many([("job", {}), ("job", large)], queue="small")
        with InProcessWorker(client, agent), pytest.raises(TaskFailed, match=refusal):
            spawn_large.enqueue(client).result(60)


def test_waiting_for_capacity_times_out(client: Client) -> None:
    """By default a producer waits, and raises QueueFull after the timeout."""
    fill(client, max_backlog=1)

    with pytest.raises(QueueFull):
        client.tasks.enqueue("job", queue="small", on_full_timeout=0.05)


def test_a_waiting_producer_is_woken(client: Client, redis_server: Server) -> None:
    """Free capacity unblocks a producer at once."""
    fill(client, max_backlog=1)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(
            client.tasks.enqueue, "job", {"n": 99}, queue="small", on_full_timeout=120
        )
        wait_until(lambda: is_blocked(redis_server))
        succeed(client, claim_task(client, queue="small"))
        handle = waiting.result(60)

    assert handle.describe().args == {"n": 99}


def test_all_waiting_producers_eventually_enqueue(client: Client, redis_server: Server) -> None:
    """No wake-up is lost when several producers wait."""
    fill(client, max_backlog=2, resume_at=1)
    with ThreadPoolExecutor(4) as threads:
        waiting = [
            threads.submit(client.tasks.enqueue, "job", queue="small", on_full_timeout=120)
            for _ in range(4)
        ]
        wait_until(lambda: is_blocked(redis_server, 4))
        for _ in range(6):
            wait_until(lambda: client.queues.get("small").ready)
            succeed(client, claim_task(client, queue="small"))

        assert all(one.result(60).created for one in waiting)
    assert client.queues.get("small").enqueued == 6


async def test_an_async_producer_is_woken(client: Client, redis_server: Server, url: str) -> None:
    """The event loop keeps running while an enqueue waits for capacity."""
    fill(client, max_backlog=1)
    async with coordq.connect_async(url) as aclient:
        waiting = asyncio.create_task(
            aclient.tasks.enqueue("job", queue="small", on_full_timeout=120)
        )
        await wait_until_async(lambda: is_blocked(redis_server))
        succeed(client, claim_task(client, queue="small"))

        assert (await asyncio.wait_for(waiting, 60)).created


async def test_async_waiting_for_capacity_times_out(client: Client, url: str) -> None:
    """The async client raises the same error."""
    fill(client, max_backlog=1)
    async with coordq.connect_async(url) as aclient:
        with pytest.raises(QueueFull):
            await aclient.tasks.enqueue("job", queue="small", on_full_timeout=0.05)


def test_raising_max_backlog_wakes_producers(client: Client, redis_server: Server) -> None:
    """They need not wait for a task to finish."""
    fill(client, max_backlog=1)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(client.tasks.enqueue, "job", queue="small", on_full_timeout=120)
        wait_until(lambda: is_blocked(redis_server))
        client.queues.set("small", max_backlog=10)

        assert waiting.result(60).created


def test_shedding_drops_the_least_urgent(client: Client) -> None:
    """on_full="shed" makes a less urgent task a dead letter and accepts the new one."""
    client.queues.set("small", max_backlog=1)
    low = client.tasks.enqueue("job", queue="small", priority="low")
    critical = client.tasks.enqueue("job", queue="small", priority="critical", on_full="shed")

    assert critical.describe().state is TaskState.READY
    assert (low.describe().state, low.describe().reason) == (TaskState.FAILED, "shed")


def test_shedding_may_drop_the_new_task(client: Client) -> None:
    """When all queued tasks are more urgent, the new task becomes the dead letter."""
    client.queues.set("small", max_backlog=1)
    client.tasks.enqueue("job", queue="small", priority="critical")
    low = client.tasks.enqueue("job", queue="small", priority="low", on_full="shed")

    with pytest.raises(TaskFailed) as caught:
        low.result(timeout=1)
    assert caught.value.reason == "shed"


def test_max_backlog_zero_means_no_limit(client: Client) -> None:
    """An operator removes the limit by setting it to 0."""
    fill(client, max_backlog=1)
    client.queues.set("small", max_backlog=0)

    assert client.tasks.enqueue("job", queue="small", on_full="reject").created


def test_resume_at_defaults_to_four_fifths(client: Client) -> None:
    """The gap keeps producers from waking for every finished task."""
    queue = client.queues.set("small", max_backlog=100)

    assert (queue.max_backlog, queue.resume_at) == (100, 80)
