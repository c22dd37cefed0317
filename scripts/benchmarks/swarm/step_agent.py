"""An agent whose model call and tool are steps. Its model only sleeps, so it needs no SDK."""

from __future__ import annotations

import asyncio

from benchmarks.swarm.scenario import TEXT, begin_model_call, recorded_run, turns_of
from coordq import Agent, Context

agent = Agent("swarm")


async def _ask(number: int, turn: int) -> str:
    await asyncio.sleep(begin_model_call(number, turn))
    return f"{turn} {TEXT}"


async def _look_up(turn: int) -> str:
    return f"{turn} {TEXT}"


@agent.task(name="steps")
async def durable(ctx: Context, number: int) -> None:
    """Runs the agent on coordq."""
    with recorded_run(number):
        messages = []
        for turn in range(turns_of(number)):
            messages.append(await ctx.step("model", _ask, number, turn))
            messages.append(await ctx.step("tool", _look_up, turn))


async def bare(number: int) -> None:
    """Runs the agent without coordq."""
    messages = []
    for turn in range(turns_of(number)):
        messages.append(await _ask(number, turn))
        messages.append(await _look_up(turn))
