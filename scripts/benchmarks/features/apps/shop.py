"""Tasks that do as little as their rows allow."""

# ruff: noqa: ARG001, D103
from __future__ import annotations

import asyncio
from typing import Any

from benchmarks.features.apps.link import Order, count
from coordq import Agent, Context, Reject, SyncContext

agent = Agent("shop", interests="Ships orders.")


@agent.task
async def ship(text: str = "", batch: str = "", size: int = 0) -> str:
    """Ships an order."""
    count(batch, size)
    return text[:20]


@agent.task
async def take_model(order: Order, batch: str, size: int) -> None:
    count(batch, size)


@agent.task
async def take_dict(order: dict[str, Any], batch: str, size: int) -> None:
    count(batch, size)


@agent.task(isolation="process")
def isolated(text: str) -> None:
    pass


@agent.task
async def refuse() -> None:
    raise Reject("out of stock")


@agent.task
async def increment(value: int = 0) -> int:
    return value + 1


@agent.task
async def length(values: list[int]) -> int:
    return len(values)


@agent.task
async def spawn_in_loop(ctx: Context, size: int) -> None:
    await ctx.wait_for([await ctx.spawn(increment) for _ in range(size)])


@agent.task
async def spawn_gathered(ctx: Context, size: int) -> None:
    await ctx.wait_for(await asyncio.gather(*(ctx.spawn(increment) for _ in range(size))))


@agent.task
async def spawn_in_turn(ctx: Context, size: int) -> None:
    for _ in range(size):
        await ctx.wait_for(await ctx.spawn(increment))


async def _kilobyte() -> str:
    return "x" * 1000


@agent.task
async def steps_async(ctx: Context, size: int) -> None:
    for _ in range(size):
        await ctx.step("kilobyte", _kilobyte)


@agent.task
def steps_def(ctx: SyncContext, size: int) -> None:
    for _ in range(size):
        ctx.step("kilobyte", lambda: "x" * 1000)


@agent.task
async def spend(ctx: Context) -> None:
    ctx.spend(100, model="small")


@agent.task
async def start_job(ctx: Context, size: int) -> None:
    """Leaves a job in which half of the members have spent something, and half still wait."""
    await ctx.wait_for(await asyncio.gather(*(ctx.spawn(spend) for _ in range(size // 2))))
    await ctx.client.tasks.enqueue_many([("spend", {}, {"delay": "1d"})] * (size // 2))
