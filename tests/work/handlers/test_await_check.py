"""A method of the context that is never awaited fails the run, and any way to await it works."""

from __future__ import annotations

import asyncio
import gc
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coordq import Agent, Client, Context
from coordq.errors import AskFailed, InvalidInput, TaskFailed
from coordq.testing import FakeContext, InProcessWorker
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
]

CALLS: dict[str, Callable[[Context], Any]] = {
    "ask": lambda ctx: ctx.ask("shop", {}),
    "blocked": lambda ctx: ctx.blocked("no stock"),
    "checkpoint": lambda ctx: ctx.checkpoint(1),
    "emit": lambda ctx: ctx.emit("text"),
    "publish": lambda ctx: ctx.publish("orders", {}),
    "send": lambda ctx: ctx.send("shop", {}),
    "sleep": lambda ctx: ctx.sleep(60),
    "spawn": lambda ctx: ctx.spawn("child"),
    "step": lambda ctx: ctx.step("charge", int),
    "wait_approval": lambda ctx: ctx.wait_approval("ship"),
    "wait_for": lambda ctx: ctx.wait_for([]),
    "wait_signal": lambda ctx: ctx.wait_signal("paid"),
}
agent = Agent("shop")
shipped: list[str] = []


@pytest.fixture(autouse=True)
def collect_left_calls() -> Iterator[None]:
    """Python warns when it frees a call that a traceback held, which would fail a later test."""
    yield
    gc.collect()


@agent.task
async def before_a_step(ctx: Context, method: str) -> None:
    CALLS[method](ctx)
    await ctx.step("ship", shipped.append, method)


@agent.task
async def as_last_statement(ctx: Context, method: str) -> None:
    CALLS[method](ctx)


@agent.task
async def as_result(ctx: Context, method: str) -> Any:
    return CALLS[method](ctx)


@agent.task(isolation="process")
async def isolated(ctx: Context) -> None:
    ctx.checkpoint(1)  # type: ignore[unused-coroutine]


@agent.on()
async def answer(ctx: Context) -> None:
    ctx.reply("yes")  # type: ignore[unused-coroutine]


@agent.task
async def awaits_in_every_way(ctx: Context) -> list[str]:
    later = [ctx.step(key, str, key) for key in "ab"]
    assert inspect.iscoroutine(later[0])
    asyncio.create_task(ctx.wait_approval("cancelled before it began")).cancel()
    ctx.sleep(60).close()
    results = list(await asyncio.gather(ctx.step("c", str, "c"), ctx.step("d", str, "d")))
    results.append(await asyncio.wait_for(ctx.step("e", str, "e"), 60))
    async with asyncio.TaskGroup() as group:
        in_group = group.create_task(ctx.step("f", str, "f"))
    await ctx.sleep(0.01)  # ends the first run while `later` has not been awaited
    return [await call for call in later] + results + [in_group.result()]


@pytest.mark.parametrize("task", [before_a_step, as_last_statement, as_result], ids=repr)
def test_a_call_without_await_fails_the_task(client: Client, task: Any) -> None:
    """No later step runs, and the task is not retried."""
    with InProcessWorker(client, agent):
        for method in CALLS:
            handle = task.enqueue(client, method)
            with pytest.raises(TaskFailed, match=f"await ctx.{method}"):
                handle.result(60)
            assert handle.describe().attempt == 1
    assert shipped == []


@pytest.mark.parametrize("task", [before_a_step, as_last_statement, as_result], ids=repr)
async def test_a_fake_context_finds_the_mistake_too(task: Any) -> None:
    """A unit test must not pass where a worker fails."""
    for method in CALLS.keys() - {"ask", "blocked"}:  # these need a client
        with pytest.raises(InvalidInput, match=f"await ctx.{method}"):
            await task(FakeContext(signals={"paid": 1}, approval=True), method)


def test_a_reply_without_await_fails_the_question(client: Client) -> None:
    """The asker gets the error instead of waiting for its timeout."""
    with InProcessWorker(client, agent):
        wait_until(client.bus.groups)
        with pytest.raises(AskFailed, match=r"await ctx\.reply"):
            client.bus.ask("shop", {}, timeout=60)


@pytest.mark.long
def test_an_isolated_task_is_checked(client: Client) -> None:
    """Its context lives in another process."""
    with InProcessWorker(client, agent), pytest.raises(TaskFailed, match="not-awaited"):
        isolated.enqueue(client).result(60)


def test_a_call_may_be_awaited_later_or_by_asyncio(client: Client) -> None:
    """Cancelling or closing it is a decision too."""
    with InProcessWorker(client, agent):
        assert awaits_in_every_way.enqueue(client).result(60) == list("abcdef")
    assert asyncio.run(awaits_in_every_way(FakeContext())) == list("abcdef")


USES: dict[str, Callable[[Any], Any]] = {
    "condition": bool,
    "item": lambda answer: answer["amount"],
}


@agent.task
async def uses_the_answer(ctx: Context, method: str, use: str) -> None:
    answer = CALLS[method](ctx)
    if USES[use](answer):
        await ctx.step("ship", shipped.append, method)


@pytest.mark.parametrize("use", USES)
def test_a_call_cannot_stand_in_for_its_result(client: Client, use: str) -> None:
    """A plain coroutine is true, so `if paid:` would ship an order that nobody has paid."""
    with InProcessWorker(client, agent):
        for method in CALLS:
            with pytest.raises(TaskFailed, match=f"await ctx.{method}"):
                uses_the_answer.enqueue(client, method, use).result(60)
            assert shipped == []


@agent.task
async def keeps_the_wait(ctx: Context, method: str) -> None:
    _answer = CALLS[method](ctx)
    await ctx.step("ship", shipped.append, method)


@agent.task
async def works_beside_a_wait(ctx: Context) -> str:
    wait = ctx.sleep(0.01)

    async def in_another_task() -> None:
        await asyncio.create_task(wait)

    pause = asyncio.create_task(in_another_task())
    result = await ctx.step("pack", str, "packed")
    await pause
    return str(result)


def test_a_step_does_not_overtake_a_wait_in_a_variable(client: Client) -> None:
    """A wait that was given to an asyncio task is another matter."""
    with InProcessWorker(client, agent):
        for method in ("sleep", "wait_approval", "wait_for", "wait_signal"):
            with pytest.raises(TaskFailed, match=f"await ctx.{method}"):
                keeps_the_wait.enqueue(client, method).result(60)
        assert works_beside_a_wait.enqueue(client).result(60) == "packed"
    assert shipped == []
