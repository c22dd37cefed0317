"""Tasks and flows as streams of their changes."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow, SyncContext
from coordq.engine import keys
from coordq.errors import (
    FlowNotFound,
    RedisUnreachable,
    TaskNotFound,
    UnrecognizedData,
    WaitTimeout,
)
from coordq.testing import InProcessWorker, run_burst
from tests.servers import Server

pytestmark = pytest.mark.integration

agent = Agent("counter")
numbers: queue.Queue[int] = queue.Queue()


@agent.task
def count(ctx: Context) -> str:
    while done := numbers.get(timeout=60):
        ctx.progress(done, 2)
    return "counted"


@agent.task
def wait_twice(ctx: SyncContext) -> None:
    ctx.wait_signal("first")
    ctx.wait_approval("second")


def counting_flow() -> Flow:
    flow = Flow("counting")
    flow.task(count, key="count")
    return flow


@pytest.fixture
def sharded(redis_url: str, namespace: str) -> Iterator[Client]:
    with coordq.connect(f"{redis_url}?shards=2", namespace=namespace) as client:
        yield client


def test_a_task_is_followed_to_its_end(sharded: Client) -> None:
    """Each change comes once, and a follower that comes late still gets the result."""
    handle = count.enqueue(sharded)
    stream = handle.follow(60)
    seen = [next(stream)]
    with InProcessWorker(sharded, agent):
        for number in (1, 2, 0):
            seen.append(next(stream))
            numbers.put(number)
        seen += stream

    assert [task.state for task in seen] == ["ready", *["running"] * 3, "succeeded"]
    assert [task.progress["done"] for task in seen if task.progress] == [1, 2, 2]
    assert [task.result for task in handle.follow()] == ["counted"]


def test_the_next_wait_is_a_change(sharded: Client) -> None:
    """The run between two waits may fall between two polls, and counts as no attempt."""
    handle = wait_twice.enqueue(sharded)
    run_burst(sharded, agent)
    stream = handle.follow(60)
    first = next(stream)
    sharded.tasks.signal("first")
    run_burst(sharded, agent)

    second = next(stream)

    assert first.state == second.state == "suspended"


def test_a_flow_shows_progress_inside_a_node(sharded: Client) -> None:
    """A long node would otherwise look like a flow that stands still."""
    stream = sharded.flows.run(counting_flow()).follow(60)
    with InProcessWorker(sharded, agent):
        next(now for now in stream if now.active_tasks)
        numbers.put(1)
        assert next(stream).to_json()["active_tasks"][0]["progress"]["fraction"] == 0.5
        numbers.put(0)

        assert list(stream)[-1].flow.state == "succeeded"


@pytest.mark.parametrize("kind", ["tasks", "flows"])
def test_hundreds_of_followers_need_one_connection(
    new_server: Callable[..., Server], kind: str
) -> None:
    """Browsers come and go; the one whose request reads for all may go too."""
    url = new_server().url

    async def follow(other: Client, handles: list[Any]) -> list[Any]:
        async with coordq.connect_async(url) as client:
            streams = [getattr(client, kind).follow(one.id) for one in handles * 10]
            await asyncio.gather(*map(anext, streams))
            assert len(other.engine.execute(0, "CLIENT", "LIST").splitlines()) == 2
            first, *rest = [asyncio.ensure_future(anext(stream)) for stream in streams]
            await asyncio.sleep(0)
            first.cancel()
            for handle in handles:
                handle.cancel()
            return list(await asyncio.gather(*rest))

    with coordq.connect(url) as other:
        handles = [
            count.enqueue(other) if kind == "tasks" else other.flows.run(counting_flow())
            for _ in range(50)
        ]
        last = asyncio.run(follow(other, handles))

    assert [one.to_json()["state"] for one in last] == ["cancelled"] * 499


def test_each_thread_gets_its_own_outcome(sharded: Client) -> None:
    """They are read together, but a missing or unreadable task ends only its own stream."""
    handles = [count.options(id=coordq.new_id(n % 2)).enqueue(sharded) for n in range(20)]
    for handle in handles:
        handle.cancel()
    bad = coordq.new_id(0)
    sharded.engine.execute(0, "SET", keys.task(keys.root(sharded.namespace, 0), bad), "?")
    ids = [bad, coordq.new_id(1), coordq.new_id(9), *(handle.id for handle in handles)]
    with ThreadPoolExecutor(len(ids)) as pool:
        ends = [pool.submit(sharded.tasks.follow(one).__next__) for one in ids]

    assert [type(end.exception()) for end in ends[:3]] == [UnrecognizedData, *[TaskNotFound] * 2]
    assert [end.result().id for end in ends[3:]] == ids[3:]


def test_a_stream_never_hangs(sharded: Client) -> None:
    """A timeout, an unknown id and a closed client each end it with their error."""
    handle = count.enqueue(sharded)

    with pytest.raises(WaitTimeout, match="coordq why"):
        list(handle.follow(0.01))
    with pytest.raises(FlowNotFound):
        list(sharded.flows.follow(handle.id))
    sharded.close()
    with pytest.raises(RedisUnreachable):
        list(handle.follow())


def test_a_task_may_not_follow_another(sharded: Client) -> None:
    """It would hold the slot that the other one needs."""
    local = Agent("local")

    @local.task(max_attempts=1)
    def watch(ctx: Context[Client]) -> None:
        list(count.enqueue(ctx.client).follow())

    handle = watch.enqueue(sharded)
    run_burst(sharded, local)

    error = handle.describe().error
    assert error is not None
    assert error["code"] == "blocking-wait"
