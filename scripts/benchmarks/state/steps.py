"""Benchmarks steps, and the time from `ctx.emit` to a reader.

It uses the embedded server, which syncs its file once a second, and a worker in another process.
`scripts/run.py compare-durable` measures steps beside those of DBOS and Temporal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks.messages import quantile
from benchmarks.tasks import Figures
from benchmarks.workers import RunTimesFile, worker
from coordq import Agent, Context, connect
from coordq.base import clock
from coordq.engine.embedded.data_dir import temporary_url

STEPS: Final = 1_000
CHUNKS: Final = 100
CHUNK_PAUSE_S: Final = 0.13
"""Longer than the interval between batches, so that each chunk is a lone one."""
agent = Agent("steps")


def answer() -> str:
    """The result of each step: 1 kB."""
    return "x" * 1_000


async def answer_async() -> str:
    """The same, for an async handler."""
    return answer()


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
        await ctx.step("answer", answer_async)
        took.append((clock.monotonic() - began) * 1000)
    return took


@agent.task
def sync_steps(ctx: Context, amount: int) -> list[float]:
    """The same in a thread."""
    return time_each(partial(ctx.step, "answer", answer), amount)


@agent.task
async def talk(ctx: Context, amount: int) -> None:
    """Emits the time, slowly enough that no chunk waits for a batch."""
    for _ in range(amount):
        await asyncio.sleep(CHUNK_PAUSE_S)
        await ctx.emit(clock.monotonic())


def steps() -> Figures:
    """Measures a step of 1 kB early and late in a task, and the latency of output."""
    with TemporaryDirectory() as folder, closing(RunTimesFile(1)) as unused:
        url = temporary_url(f"{folder}/redis")
        with connect(url) as client, worker(url, unused, agents=Path(__file__)):
            client.tasks.run("async_steps", {"amount": 10}, wait_timeout=60)  # loads the scripts
            took = client.tasks.run("async_steps", {"amount": STEPS}, wait_timeout=600)
            blocking = client.tasks.run("sync_steps", {"amount": STEPS}, wait_timeout=600)
            items = client.tasks.enqueue("talk", {"amount": CHUNKS}, delay=0.2).stream(timeout=600)
            late = [
                (clock.monotonic() - item.chunk) * 1000 for item in items if item.kind == "chunk"
            ]
        tenth = STEPS // 10
        return {
            "steps: one of 1 kB, async handler, p50, ms": median(took),
            "steps: one of 1 kB, sync handler, p50, ms": median(blocking),
            "steps: last 100 : first 100 of 1,000": median(took[-tenth:]) / median(took[:tenth]),
            "output: emit to reader, p50, ms": median(late),
            "output: emit to reader, p99, ms": quantile(late, 99),
        }
