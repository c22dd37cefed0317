"""Times calls one by one, and has a task that does so for its steps."""

from __future__ import annotations

from collections.abc import Callable

from coordq import Agent, Context
from coordq.base import clock

agent = Agent("steps")


async def answer() -> str:
    """The result of each step: 1 kB."""
    return "x" * 1_000


def time_each(step: Callable[[], object], amount: int) -> list[float]:
    """The milliseconds that each of so many calls takes."""
    took = []
    for _ in range(amount):
        began = clock.monotonic()
        step()
        took.append((clock.monotonic() - began) * 1000)
    return took


@agent.task
async def async_steps(ctx: Context, amount: int) -> list[float]:
    """Returns the milliseconds of each step."""
    took = []
    for _ in range(amount):
        began = clock.monotonic()
        await ctx.step("answer", answer)
        took.append((clock.monotonic() - began) * 1000)
    return took
