"""An async handler may hand a blocking client to a thread, which then emits."""

from __future__ import annotations

import asyncio

import pytest

import coordq
from coordq import Client
from coordq.testing import FakeContext, InlineRunner, InProcessWorker

agent = coordq.Agent("threads")


@agent.task
async def talk(ctx: coordq.Context) -> None:
    await ctx.emit(1)
    _ = await asyncio.to_thread(ctx.emit, 2)
    _ = await ctx.step("inside", asyncio.to_thread, ctx.emit, 3)
    await ctx.sleep(0.001)
    await ctx.emit(4)


@agent.task
async def in_a_pool(ctx: coordq.Context) -> None:
    _ = await asyncio.get_running_loop().run_in_executor(None, ctx.emit, 1)


@pytest.mark.integration
def test_chunks_from_a_thread_are_stored_once_and_in_order(client: Client) -> None:
    """The replay after the sleep runs the first thread again."""
    with InProcessWorker(client, agent):
        *items, _end = talk.enqueue(client).stream(timeout=60)
    with InlineRunner():
        *inline_items, _end = talk.delay().stream(timeout=60)
    assert [item.chunk for item in items + inline_items] == [1, 2, 3, 4] * 2


@pytest.mark.integration
async def test_the_threads_of_an_async_handler_emit_to_a_fake_context() -> None:
    """A pool copies no context variables, unlike `asyncio.to_thread`."""
    ctx = FakeContext()
    await talk(ctx)
    assert ctx.emitted == [1, 2, 3, 4]
    ctx = FakeContext()
    await in_a_pool(ctx)
    assert ctx.emitted == [1]
