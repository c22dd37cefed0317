"""A run is not suspended over a timer that would have ended its wait."""

from __future__ import annotations

import asyncio
import threading
from concurrent import futures
from typing import Any

import pytest

from coordq import Agent, Client, Context, SyncContext
from coordq.testing import run_burst
from coordq.work.handlers.replay.waits import suspension
from tests.work.handlers.waits.test_parallel_waits import HOUR, first_of, in_group, in_order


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
    return handle.get()


RACES: dict[str, Any] = {
    "functions": lambda ctx: first_of(payment(ctx), give_up()),
    "as_completed": lambda ctx: in_order(payment(ctx), give_up()),
    "next": lambda ctx: next(asyncio.as_completed([payment(ctx), give_up()])),
    "timeout": lambda ctx: first_of(payment(ctx), asyncio.wait_for(asyncio.Event().wait(), HOUR)),
    "call_later": cancelled_later,
    "event": woken_later,
}


@pytest.mark.integration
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


def test_a_timer_that_is_due_soon_fires(client: Client) -> None:
    """Nothing shows beforehand that this branch ends the wait."""

    async def handler(ctx: Context) -> None:
        await asyncio.gather(payment(ctx), give_up(0.2))

    assert run_once(client, handler).error["type"] == "TimeoutError"


def test_interrupted_work_is_reported(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    """It may be a deadline, but also a reminder."""

    async def handler(ctx: Context) -> None:
        await in_group(payment(ctx), give_up())

    task = run_once(client, handler)

    assert task.state == "suspended"
    assert "give_up" in client.tasks.why(task.id)
    assert "interrupts work outside steps" in caplog.text


def test_a_heartbeat_does_not_keep_a_task_from_waiting(client: Client) -> None:
    """It always has a timer that is due soon."""

    async def beat() -> None:
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def handler(ctx: Context) -> None:
        await in_group(payment(ctx), beat())

    assert run_once(client, handler).state == "suspended"


def test_timers_that_are_over_are_not_reported(client: Client) -> None:
    """Nor are those that a library has started inside a step."""

    async def connect() -> None:
        asyncio.get_running_loop().call_later(HOUR, asyncio.Event().set)

    async def handler(ctx: Context) -> None:
        asyncio.get_running_loop().call_later(HOUR, print).cancel()
        await ctx.step("connect", connect)
        await payment(ctx)

    task = run_once(client, handler)

    assert task.state == "suspended"
    assert "interrupted" not in client.tasks.why(task.id)
