"""The agent that the benchmarks of this folder run."""

from __future__ import annotations

import asyncio
import os
import random
import time
from typing import Final

from coordq import Agent, Context, RateLimited
from coordq.base import clock

ANSWER_TOKENS_MAX: Final = 1000
agent = Agent("realistic")


@agent.task
def echo(value: str = "") -> str:
    """Returns its argument, in a thread."""
    return value


@agent.task
async def echo_async(value: str = "") -> str:
    """Returns its argument, on the event loop."""
    return value


@agent.task
def compute(seconds: float) -> int:
    """Occupies a thread, and returns the pid of its process."""
    time.sleep(seconds)
    return os.getpid()


async def _model(ctx: Context, seconds: float, chunks: int) -> float:
    began = clock.monotonic()
    for number in range(1, chunks + 1):
        # A model's tokens arrive on its own schedule, however long `emit` takes.
        due = began + seconds * number / chunks
        await asyncio.sleep(due - clock.monotonic())
        await ctx.emit(round(due, 4))
    return began


@agent.task
async def answer(ctx: Context, seconds: float, chunks: int) -> tuple[float, float]:
    """Streams chunks, each with the time at which it was due.

    Returns when the model began, and when all chunks and the step were stored.
    """
    began = await ctx.step("model", _model, ctx, seconds, chunks)
    return began, clock.monotonic()


async def _think() -> str:
    return "x" * 1_000


@agent.task
async def time_spawns(ctx: Context, children: int, *, gathered: bool) -> float:
    """Returns the seconds that it takes to spawn the children, which no worker runs."""
    spawns = (ctx.spawn(echo_async, queue="unserved") for _ in range(children))
    began = clock.monotonic()
    if gathered:
        await asyncio.gather(*spawns)
    else:
        for spawn in spawns:
            await spawn
    return clock.monotonic() - began


async def _call_provider(ctx: Context, port: int, prompt: int, answer_tokens: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"%d\n" % (prompt + answer_tokens))
    retry_after_s = float(await reader.readline())
    writer.close()
    if retry_after_s:
        raise RateLimited(retry_after_s)
    await asyncio.sleep(0.2 + answer_tokens / ANSWER_TOKENS_MAX)
    ctx.spend(prompt + answer_tokens)


@agent.task
async def research(ctx: Context, seed: int, port: int, calls: int, limits: list[str]) -> None:
    """Makes calls of uneven size to the provider of `token_limit.py`."""
    sizes = random.Random(seed)
    for _ in range(calls):
        prompt = max(100, min(20_000, round(sizes.lognormvariate(7, 1.2))))
        estimate = prompt * sizes.uniform(0.9, 1.1) + ANSWER_TOKENS_MAX
        step = ctx.step.options(limits=limits, cost=estimate)
        await step("ask", _call_provider, ctx, port, prompt, sizes.randint(1, ANSWER_TOKENS_MAX))


async def _paid_model(ctx: Context, seconds: float, chunks: int) -> str:
    await _model(ctx, seconds, chunks)
    ctx.spend(ANSWER_TOKENS_MAX / 2)
    return "x" * 1_000


@agent.task
async def chat(ctx: Context, turns: int, seconds: float, chunks: int) -> None:
    """In each turn, streams an answer under the limit `provider`, and then calls a tool."""
    limited_step = ctx.step.options(limits=["provider"], cost=ANSWER_TOKENS_MAX)
    for _ in range(turns):
        await limited_step("model", _paid_model, ctx, seconds, chunks)
        await ctx.step("tool", _think)
