"""Tests that invalid batches and unsuitable functions are refused."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from coordq import SyncContext
from coordq.errors import InvalidOption, Refused, is_error
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.batch import Batch
from coordq.work.handlers.context import Context
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.child.running.executor import Executor
from tests.claims import claim_of, error_of, executed
from tests.raising import raises_code

pytestmark = pytest.mark.integration


def refuse_default(text: list[str] = []) -> None:  # noqa: B006 - refused for that
    """Has a default."""


def refuse_text(text: str) -> None:
    """Takes no list."""


def refuse_nothing() -> None:
    """Takes nothing."""


def refuse_extra(text: list[str], **more: Any) -> None:
    """Takes any arguments."""


@pytest.mark.parametrize("fn", [refuse_default, refuse_text, refuse_nothing, refuse_extra])
def test_unsuitable_function_is_refused(fn: Callable[..., Any]) -> None:
    """The error is raised where the function is defined."""
    with raises_code("invalid-agent", match=fn.__name__):
        Agent("a").task(batch=Batch(size=3))(fn)


@pytest.mark.parametrize(
    "options",
    [
        {"size": 0},
        {"size": 1.5},
        {"delay": -1},
        {"delay": 61},
        {"delay": float("nan")},
        {"bytes": 0},
    ],
)
def test_invalid_batch_options_are_refused(options: dict[str, Any]) -> None:
    """The author learns of it when the file is loaded."""
    with pytest.raises(InvalidOption, match=next(iter(options))):
        Batch(**options)


def test_invalid_batch_argument_is_refused() -> None:
    """So is a batch in an isolated process."""
    agent = Agent("a")

    def fine(n: list[int]) -> None: ...

    for options in ({"batch": 100}, {"batch": Batch(), "isolation": "process"}):
        with raises_code("invalid-agent", match="batch"):
            agent.task(**options)(refuse_text if "isolation" in options else fine)


async def checkpoint(ctx: Context) -> None:
    await ctx.checkpoint({"n": 1})


async def spawn(ctx: Context) -> None:
    await ctx.spawn("other")


async def wait_for(ctx: Context) -> None:
    await ctx.wait_for(ctx.task_id)


async def sleep(ctx: Context) -> None:
    await ctx.sleep(60)


async def wait_signal(ctx: Context) -> None:
    await ctx.wait_signal("go")


async def wait_approval(ctx: Context) -> None:
    await ctx.wait_approval("ship")


async def checkpoint_of_one(ctx: Context) -> None:
    """Does not work for a single task of the batch either."""
    await ctx.tasks[0].checkpoint(1)


@pytest.mark.parametrize(
    "ask", [checkpoint, spawn, wait_for, sleep, wait_signal, wait_approval, checkpoint_of_one]
)
def test_durable_features_are_refused_in_a_batch(
    ask: Callable[[Context], Awaitable[None]],
) -> None:
    """They belong to one task. The error tells what to do instead."""
    agent = Agent("a")
    raised: list[Refused] = []

    @agent.task(batch=Batch(size=2, delay=60))
    async def embed(ctx: Context, text: list[str]) -> None:
        assert text == ["0", "1"]
        try:
            await ask(ctx)
        except Refused as error:
            if not is_error(error, "no-durable-context"):
                raise
            raised.append(error)
            raise

    claims = [claim_of("embed", text=str(n)) for n in range(2)]

    async def steps(executor: Executor) -> list[TaskOutcome | None]:
        return list(await asyncio.gather(*(executor.run(claim) for claim in claims)))

    outcomes = executed(agent, steps)

    assert [error_of(one)["code"] for one in outcomes] == ["no-durable-context"] * 2
    (error,) = raised
    assert error.code == "no-durable-context"
    assert "a batch is one run for many tasks" in str(error)


def test_durable_features_are_refused_in_a_sync_batch() -> None:
    """A wait would belong to all tasks of the batch."""
    agent = Agent("a")

    @agent.task(batch=Batch(size=1))
    def embed(ctx: SyncContext, text: list[str]) -> None:
        ctx.checkpoint(text)

    outcome = executed(agent, lambda executor: executor.run(claim_of("embed", text="a")))

    assert error_of(outcome)["code"] == "no-durable-context"
