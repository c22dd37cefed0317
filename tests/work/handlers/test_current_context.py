"""The code of a framework finds the task's context, and may wrap the errors that it gets there."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context, current_context
from coordq.errors import PayloadTooLarge, Refused, TaskFailed
from coordq.testing import FakeContext, InProcessWorker

pytestmark = pytest.mark.integration

agent = Agent("frameworks")
attempts: list[int] = []
AT_ONCE = Backoff(0.001)


def task_id() -> str:
    return current_context().task_id


@agent.task
async def without_parameter() -> list[str]:
    in_thread = await asyncio.to_thread(task_id)
    in_step = await current_context().step("look", task_id)
    await current_context().sleep(0.001)
    return [in_thread, in_step]


@agent.task
def in_threads() -> list[str]:
    with ThreadPoolExecutor() as pool:
        in_thread = pool.submit(contextvars.copy_context().run, task_id).result()
    return [in_thread, current_context().step("look", task_id)]


@agent.task(isolation="process")
def isolated() -> list[str]:
    return in_threads()


@agent.task
async def with_parameter(ctx: Context) -> bool:
    await ctx.sleep(0.001)  # after which a cached run has another claim
    return current_context() is ctx


@agent.task
def sync_with_parameter(ctx: coordq.SyncContext) -> bool:
    return current_context() is ctx


@agent.task(batch=coordq.Batch(size=2, delay=60))
async def batched(ctx: Context, number: list[int]) -> list[bool]:
    return [current_context() is ctx for _ in number]


@agent.task
async def forgets_await() -> None:
    ctx: Any = current_context()
    ctx.step("look", task_id)


@agent.task(budget=1, max_attempts=2, backoff=AT_ONCE)
async def wraps(ctx: Context, how: str, *, in_step: bool) -> None:
    async def framework() -> None:
        attempts.append(ctx.attempt)
        await ctx.step("spend", ctx.spend, 5)
        try:
            await ctx.step("look", task_id)
        except coordq.CoordqError as error:
            causes = {"cause": error, "group": ExceptionGroup("tools", [error]), "hidden": None}
            raise RuntimeError("a tool has failed") from causes[how]

    await (ctx.step("agent", framework) if in_step else framework())


@agent.task(max_attempts=2, backoff=AT_ONCE)
async def falls_back(ctx: Context, *, asks_for_retry: bool) -> int:
    try:
        await ctx.emit("x" * 100_000)
    except PayloadTooLarge as error:
        if ctx.attempt == 1 and asks_for_retry:
            raise coordq.Retry from error
        if ctx.attempt == 1:
            raise ConnectionError  # noqa: B904 - as from an upload instead
    return ctx.attempt


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    attempts.clear()
    with coordq.connect(redis_url, namespace=namespace) as client, InProcessWorker(client, agent):
        yield client


@pytest.mark.parametrize(
    "name",
    ["without_parameter", "in_threads", pytest.param("isolated", marks=pytest.mark.integration)],
)
def test_steps_and_threads_find_the_context_of_a_handler_without_one(
    client: Client, name: str
) -> None:
    """A framework calls its tools in all these places."""
    handle = client.tasks.enqueue(name)

    assert handle.result(timeout=60) == [handle.id, handle.id]


def test_it_is_the_context_that_the_handler_has_got(client: Client) -> None:
    """A second one would count the steps anew."""
    handles = [client.tasks.enqueue("batched", {"number": number}) for number in (1, 2)]
    handles += [client.tasks.enqueue(name) for name in ("with_parameter", "sync_with_parameter")]

    assert [handle.result(timeout=60) for handle in handles] == [True] * 4


async def test_a_fake_context_is_current_only_during_its_call() -> None:
    """Otherwise it would leak into the next test."""
    assert await with_parameter(FakeContext())
    assert sync_with_parameter(FakeContext())
    with pytest.raises(Refused, match="outside a running task"):
        current_context()


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_missing_await_is_noticed_without_the_parameter_too(client: Client) -> None:
    """The task would succeed without its work."""
    with pytest.raises(TaskFailed, match="await"):
        client.tasks.enqueue("forgets_await").result(timeout=60)


@pytest.mark.parametrize(("how", "in_step"), [("cause", False), ("group", True), ("hidden", False)])
def test_a_wrapped_error_of_the_budget_is_not_retried(
    client: Client, how: str, *, in_step: bool
) -> None:
    """Each attempt would meet the same budget, and `why` needs the reason."""
    handle = client.tasks.enqueue("wraps", {"how": how, "in_step": in_step})

    with pytest.raises(TaskFailed, match="a tool has failed"):
        handle.result(timeout=60)

    assert attempts == [1]
    assert (handle.describe().error or {})["reason"] == "budget-exceeded"


def test_the_failure_of_a_fallback_and_an_explicit_retry_wrap_nothing(client: Client) -> None:
    """The handler has dealt with the first error, so the second one may pass."""
    for asks in (False, True):
        assert client.tasks.enqueue("falls_back", {"asks_for_retry": asks}).result(timeout=60) == 2
