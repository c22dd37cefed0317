"""A worker in the process of a test."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Annotated, Any

import pytest

import coordq
from coordq import INJECTED, Agent, Client, Context, Depends, Middleware
from coordq.errors import InvalidOption, TaskCancelled, TaskFailed, WaitTimeout
from coordq.testing import InlineRunner, InProcessWorker, run_burst
from tests.raising import raises_code
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

agent = Agent("shop")


@agent.task(queue="sums", max_attempts=1)
def divide(n: int, dividend: Annotated[int, Depends(lambda: 12)] = INJECTED) -> int:
    return dividend // n


@agent.task
async def total(ctx: Context) -> int:
    return sum(await ctx.wait_for([await ctx.spawn(divide, {"n": n}) for n in (1, 2)]))


@agent.task
async def endless() -> None:
    await asyncio.Event().wait()


@agent.task(isolation="process", max_attempts=1)
def isolated() -> int:
    return os.getpid()


@agent.task(max_attempts=1)
async def exiting() -> None:
    await asyncio.create_task(asyncio.to_thread(sys.exit, 3))


@agent.on()
async def greet(name: str) -> str:
    return f"hello {name}"


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    with coordq.connect(redis_url, namespace=namespace) as client:
        yield client


@pytest.fixture(params=["fake://in-process", "{}", "{}?shards=2", "embedded://{}"])
def any_client(request: Any, redis_url: str, namespace: str, tmp_path: Any) -> Iterator[Client]:
    url = request.param.format(tmp_path if "embedded" in request.param else redis_url)
    with coordq.connect(url, namespace=namespace) as client:
        yield client


def test_a_burst_runs_what_is_ready_and_what_follows(any_client: Client) -> None:
    """When it returns, a test can assert without waiting."""
    summed, failed = total.enqueue(any_client), divide.enqueue(any_client, 0)
    later = total.options(delay=3600).enqueue(any_client)
    run_burst(any_client, agent)

    assert (summed.describe().result, later.describe().state) == (18, "scheduled")
    with pytest.raises(TaskFailed, match="ZeroDivisionError"):
        failed.result()


def test_exit_in_an_asyncio_task_fails_its_task_only(client: Client) -> None:
    """As in a real child, it does not stop the event loop."""
    handle = exiting.enqueue(client)
    run_burst(client, agent)

    with pytest.raises(TaskFailed, match="SystemExit"):
        handle.result(0)


def test_it_is_a_whole_worker(any_client: Client) -> None:
    """It answers messages and obeys a cancel, so a test sees what production does."""
    with InProcessWorker(any_client, agent):
        handle = endless.enqueue(any_client)
        wait_until(lambda: handle.describe().state == "running")
        handle.cancel()

        with pytest.raises(TaskCancelled):
            handle.result(60)
        assert any_client.bus.ask("shop", {"name": "Ada"}) == "hello Ada"
    assert any_client.workers.list() == []


def test_it_leaves_the_process_as_it_was(client: Client) -> None:
    """A suite starts hundreds of them, and pytest owns signals and logging."""

    def process_state() -> object:
        logs = [list(logging.getLogger(name).handlers) for name in ("", "coordq")]
        return logs, [signal.getsignal(one) for one in (signal.SIGTERM, signal.SIGINT)]

    before, threads = process_state(), set(threading.enumerate())
    with InProcessWorker(client, agent):
        assert divide.run(client, 4) == 3
        assert process_state() == before

    wait_until(lambda: set(threading.enumerate()) <= threads, what="the end of its threads")


def test_it_works_in_an_async_test(redis_url: str, namespace: str) -> None:
    """An isolated task still gets its own process, although no target was loaded."""

    async def run() -> int:
        async with (
            coordq.connect_async(redis_url, namespace=namespace) as client,
            InProcessWorker(client, agent),
        ):
            return await isolated.run(client)

    assert asyncio.run(run()) != os.getpid()


@pytest.mark.long
def test_a_handler_that_does_not_stop_is_left_behind(client: Client) -> None:
    """A child process would exit here; the task is given back instead."""
    local, started, release = Agent("local"), threading.Event(), threading.Event()
    threads = set(threading.enumerate())

    @local.task
    async def block() -> None:
        started.set()
        while not release.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.to_thread(release.wait)

    with InProcessWorker(client, local, drain_timeout=0):
        handle = block.enqueue(client)
        assert started.wait(60)
    release.set()
    wait_until(lambda: set(threading.enumerate()) <= threads, what="the end of its threads")

    assert handle.describe().state == "ready"


def test_a_burst_that_does_not_end_is_an_error(client: Client) -> None:
    """The test fails instead of hanging."""
    handle = endless.enqueue(client)

    with pytest.raises(WaitTimeout, match="still had tasks"):
        run_burst(client, agent, timeout=0.1)
    assert handle.describe().state == "ready"


def test_a_worker_that_cannot_start_says_why(client: Client) -> None:
    """The reason reaches the test, not only a log."""

    class Broken(Middleware):
        async def before_worker_boot(self) -> None:
            raise OSError("no database")

    broken = Agent("broken", middleware=[Broken()])
    broken.task(endless.__wrapped__)

    with raises_code("invalid-agent", match="no database"):
        run_burst(client, broken)
    with pytest.raises(InvalidOption, match="one or more agents"):
        run_burst(client)


def test_nothing_waits_for_the_worker_of_an_earlier_test(client: Client) -> None:
    """Tests may share a namespace. What their worker cannot read is a dead letter at once."""
    earlier, later = Agent("till"), Agent("till")

    def text(amount: str) -> None: ...
    def number(amount: int) -> None: ...

    for one, handler in ((earlier, text), (later, number)):
        one.task(name="pay")(handler)
        one.on("paid", group="till")(handler)
    run_burst(client, earlier)

    with InProcessWorker(client, later):
        with pytest.raises(TaskFailed, match="invalid-arguments"):
            client.tasks.run("pay", {"amount": "many"}, wait_timeout=20)
        client.bus.publish("paid", "many")
        wait_until(client.bus.dead_letters.list, what="the dead letter of the message")


def test_a_burst_goes_on_until_a_failure_has_reached_all_nodes(client: Client) -> None:
    """Meanwhile no task is ready."""
    flow = coordq.Flow("long")
    last = flow.task("divide", {"n": 0}, queue="sums", max_attempts=1)
    for n in range(1000):
        last = flow.task("never", key=f"s{n}", after=last)
    flow.task("divide", {"n": 1}, key="clean", queue="sums", after=last, on="always")
    handle = client.flows.run(flow)

    run_burst(client, agent, concurrency=1)

    assert handle.describe().nodes[-1].state == "succeeded"


def test_arguments_in_the_wrong_place_are_refused(client: Client) -> None:
    """The message shows what was given."""
    mistakes: list[Any] = [(agent, agent), (client, divide)]
    for arguments in mistakes:
        with pytest.raises(InvalidOption, match="takes a client and one or more agents"):
            InProcessWorker(*arguments)
    with pytest.raises(InvalidOption, match="takes agents, not Client"):
        InlineRunner(*mistakes[1])


def test_a_single_queue_may_be_given_as_text(client: Client) -> None:
    """Its letters are not taken for queues."""
    handle = divide.options(queue="sums").enqueue(client, 4)

    run_burst(client, agent, queues="sums")

    assert handle.describe().state == "succeeded"


def test_its_agents_can_be_found_as_soon_as_the_block_begins(
    redis_url: str, namespace: str
) -> None:
    """A test must not have to wait for the registry."""

    def count() -> int:
        return 1

    with coordq.connect(redis_url, namespace=namespace) as client:
        for number in range(10):
            new = Agent(f"shop-{number}")
            new.task(count)
            with InProcessWorker(client, new):
                assert client.agents.get(new.name).name == new.name
