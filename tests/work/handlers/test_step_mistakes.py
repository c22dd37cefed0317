"""Mistakes of a first handler end its task before they do harm, and the error says what to do."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from pydantic import BaseModel

from coordq import Agent, Client, Context
from coordq.errors import TaskFailed
from coordq.testing import InProcessWorker
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


class Message(BaseModel):
    """What the method of an SDK says that it returns."""

    text: str


class ParsedMessage(Message):
    """What it returns."""

    parsed: int = 1


def test_a_result_of_an_sdk_that_cannot_be_read_back(client: Client) -> None:
    """The user cannot change its annotation, so the error has to offer another way."""
    agent = Agent("newcomer")

    def create() -> Message:
        return ParsedMessage(text="hi")

    @agent.task
    async def ask(ctx: Context) -> None:
        await ctx.step("ask", create)

    with InProcessWorker(client, agent), pytest.raises(TaskFailed, match="a function of your own"):
        ask.enqueue(client).result(30)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_no_step_runs_after_an_approval_that_was_not_awaited(client: Client) -> None:
    """One that is kept in a variable is no mistake, if it is awaited before the next step."""
    agent = Agent("newcomer")
    done: list[str] = []

    @agent.task
    async def clean(ctx: Context) -> None:
        later = ctx.wait_approval("read")
        await later
        await ctx.step("prepare", done.append, "prepare")
        ctx.wait_approval("delete")  # type: ignore[unused-coroutine]
        await ctx.step("delete", done.append, "delete")

    with InProcessWorker(client, agent):
        handle = clean.enqueue(client)
        wait_until(lambda: client.tasks.approvals(handle.id), what="the request")
        client.tasks.approve(handle.id)
        with pytest.raises(TaskFailed, match="not-awaited"):
            handle.result(30)

    assert (handle.describe().attempt, done) == (1, ["prepare"])


def test_a_step_that_yields_its_tokens(client: Client) -> None:
    """Other libraries stream in this way, so the error has to name ours."""
    agent = Agent("newcomer")

    async def tokens() -> AsyncIterator[str]:
        yield "hi"

    @agent.task
    async def ask(ctx: Context) -> None:
        await ctx.step("ask", tokens)

    with InProcessWorker(client, agent), pytest.raises(TaskFailed, match=r"Stream with ctx\.emit"):
        ask.enqueue(client).result(30)


def test_gathered_spawns_that_were_not_awaited(client: Client) -> None:
    """A future can be iterated, which gives an error of asyncio that helps nobody."""
    agent = Agent("newcomer")

    @agent.task(max_attempts=1)
    async def fan_out(ctx: Context) -> None:
        children = asyncio.gather(ctx.spawn("child", queue="other"))
        try:
            await ctx.wait_for(children)  # type: ignore[arg-type]
        finally:
            await children

    with InProcessWorker(client, agent), pytest.raises(TaskFailed, match=r"await asyncio\.gather"):
        fan_out.enqueue(client).result(30)
