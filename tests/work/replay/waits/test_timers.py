"""How timers and background tasks beside a wait are treated."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent import futures
from typing import Any

import pytest

from coordq import Agent, Client, Context, SyncContext
from coordq.testing import InProcessWorker, run_burst
from coordq.work.replay.waits import suspension
from tests.work.replay.waits.test_parallel_waits import HOUR, first_of, in_group, in_order

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _no_time_for_other_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suspension, "BUSY_MAX_S", 0)


async def payment(ctx: Context) -> None:
    await ctx.wait_signal("paid")


async def give_up(seconds: float = HOUR) -> None:
    await asyncio.sleep(seconds)
    raise TimeoutError


async def cancelled_later(ctx: Context) -> None:
    task = asyncio.create_task(payment(ctx))
    asyncio.get_running_loop().call_later(HOUR, task.cancel)
    await task


async def woken_later(ctx: Context) -> None:
    is_over = asyncio.Event()
    asyncio.get_running_loop().call_later(HOUR, is_over.set)
    asyncio.create_task(payment(ctx)).add_done_callback(lambda _: is_over.set())
    await is_over.wait()


def run_once(client: Client, handler: Any) -> Any:
    agent = Agent("orders")
    agent.task(name="order", max_attempts=1)(handler)
    handle = client.tasks.enqueue("order")
    run_burst(client, agent)
    return handle.describe()


RACES: dict[str, Any] = {
    "functions": lambda ctx: first_of(payment(ctx), give_up()),
    "as_completed": lambda ctx: in_order(payment(ctx), give_up()),
    "next": lambda ctx: next(asyncio.as_completed([payment(ctx), give_up()])),
    "timeout": lambda ctx: first_of(payment(ctx), asyncio.wait_for(asyncio.Event().wait(), HOUR)),
    "call_later": cancelled_later,
    "event": woken_later,
}


@pytest.mark.parametrize("race", RACES)
def test_a_race_against_a_timer_is_refused(client: Client, race: str) -> None:
    """The task would wait for ever."""

    async def handler(ctx: Context) -> None:
        await RACES[race](ctx)

    assert "ctx.wait_first" in run_once(client, handler).error["message"]


def test_a_race_of_threads_is_refused(client: Client) -> None:
    """The other thread may be sleeping."""

    def handler(ctx: SyncContext) -> None:
        is_over = threading.Event()
        with futures.ThreadPoolExecutor() as pool:
            racing = [pool.submit(is_over.wait, HOUR), pool.submit(ctx.wait_signal, "paid")]
            next(futures.as_completed(racing))
            is_over.set()

    assert "ctx.wait_first" in run_once(client, handler).error["message"]


def test_a_branch_gets_time_to_reach_its_step(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the task would wait for the reply to a request that it has never sent."""
    monkeypatch.setattr(suspension, "BUSY_MAX_S", HOUR)

    async def handler(ctx: Context) -> Any:
        async def send_request() -> None:
            await asyncio.to_thread(time.sleep, 0.1)
            await ctx.step("send", ctx.client.tasks.signal, "reply", "answered", ttl=600)

        sending = asyncio.create_task(send_request())
        reply = await ctx.wait_signal("reply")
        await sending
        return reply

    assert run_once(client, handler).result == "answered"


def test_a_burst_outlasts_the_shortest_suspensions(client: Client) -> None:
    """A run suspends for a millisecond to register its waits. The worker must not exit meanwhile.

    These sleeps are equally short, and each is another chance for the worker to find no task.
    """

    async def handler(ctx: Context) -> str:
        for _ in range(200):
            await ctx.sleep(0.001)
        return "awake"

    assert run_once(client, handler).result == "awake"


async def heartbeat() -> None:
    while True:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def read_forever() -> None:
    await asyncio.get_running_loop().create_future()


@pytest.mark.parametrize("is_awaited", [False, True])
@pytest.mark.parametrize("work", [heartbeat, read_forever])
def test_background_work_delays_only_the_first_wait(
    client: Client, monkeypatch: pytest.MonkeyPatch, work: Any, *, is_awaited: bool
) -> None:
    """The test worker replays after every wait. A second delay would last an hour."""

    async def take_turns(ctx: Context, background: asyncio.Task[None]) -> None:
        for _ in range(3):
            await ctx.sleep(0.001)
            monkeypatch.setattr(suspension, "BUSY_MAX_S", HOUR)
        background.cancel()

    async def handler(ctx: Context) -> None:
        background = asyncio.create_task(work())
        turns = take_turns(ctx, background)
        await (asyncio.wait([asyncio.create_task(turns), background]) if is_awaited else turns)

    agent = Agent("orders")
    agent.task(name="order")(handler)
    with InProcessWorker(client, agent):
        assert client.tasks.enqueue("order").result(60) is None


def test_a_loser_does_not_interrupt_work_that_the_handler_awaits(client: Client) -> None:
    """The handler itself is idle here, and only its branches work."""

    async def handler(ctx: Context) -> Any:
        await first_of(payment(ctx), ctx.wait_first(signals="never", timeout=0))
        return await asyncio.gather(asyncio.sleep(0.1, "a"), asyncio.sleep(0.1, "b"))

    assert run_once(client, handler).result == ["a", "b"]


def traced(coroutine: Any) -> Any:
    """Wraps a coroutine, as the asyncio integrations of Sentry and OpenTelemetry do."""

    async def in_span() -> Any:
        return await coroutine

    return in_span()


@pytest.mark.parametrize(
    "race",
    [
        lambda ctx: (ctx.wait_signal("stop"), ctx.step("work", asyncio.sleep, HOUR)),
        lambda ctx: (payment(ctx), ctx.step("work", asyncio.sleep, HOUR)),
        lambda ctx: (payment(ctx), asyncio.sleep(HOUR)),
    ],
)
def test_tracing_does_not_hide_a_race(
    client: Client, monkeypatch: pytest.MonkeyPatch, race: Any
) -> None:
    """The signal would be ignored, but only in production, where tracing is on."""
    monkeypatch.setattr(suspension, "BUSY_MAX_S", HOUR)

    async def handler(ctx: Context) -> None:
        await first_of(*(traced(traced(call)) for call in race(ctx)))

    assert "races against" in run_once(client, handler).error["message"]


def test_interrupted_work_is_reported(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    """It may be a deadline, but also a reminder."""

    async def handler(ctx: Context) -> None:
        await in_group(payment(ctx), traced(give_up()))

    task = run_once(client, handler)

    assert task.state == "suspended"
    assert "give_up" in client.tasks.why(task.id)
    assert "interrupts work outside steps" in caplog.text


def test_other_timers_are_ignored(client: Client) -> None:
    """Connection pools start timers for their idle connections, inside and outside steps."""

    async def connect() -> None:
        asyncio.get_running_loop().call_later(HOUR, asyncio.Event().set)

    async def handler(ctx: Context) -> None:
        asyncio.get_running_loop().call_later(HOUR, print)
        asyncio.get_running_loop().call_later(HOUR, asyncio.Event().set).cancel()
        await ctx.step("connect", connect)
        await payment(ctx)

    task = run_once(client, handler)

    assert task.state == "suspended"
    assert "outside steps" not in client.tasks.why(task.id)
