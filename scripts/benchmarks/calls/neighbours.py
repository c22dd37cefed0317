"""Measure how much one namespace delays another on the same Redis.

One namespace has a worker, and starts a task every 10 ms. The time from when a task is due until
its result has arrived is measured alone, and while the other namespace runs each scenario of
`bench-calls`. The exit code is 1 if a scenario adds over 25 ms to the 99th percentile. These are
times by the clock, so the machine should be quiet.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future, ProcessPoolExecutor
from multiprocessing import get_context
from statistics import quantiles
from time import sleep
from typing import Final

import coordq
from benchmarks.calls.benchmark import SERVER_OPTIONS, parse_options, replace_data, silence_logs
from benchmarks.calls.scenarios import SCENARIOS, WITH_VALUES, ScenarioRun, Sizes
from benchmarks.processes import ProcessGroup, end_on_signals
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import Figure, as_goal_table, describe_machine
from coordq.base import clock

GOAL_MS: Final = 25
EVERY_S: Final = 0.01
ROUND_S: Final = 1.0
"""A scenario is repeated for at least so long, times --rounds."""
AGENT: Final = """
import coordq

agent = coordq.Agent("steady")

@agent.task
async def echo() -> None: ...
"""


def disturb(url: str, name: str, sizes: Sizes, seconds: float, *, large: bool) -> None:
    """Repeats a scenario. It runs in a process of its own."""

    async def repeat() -> None:
        end = clock.monotonic() + seconds
        async with coordq.connect_async(url) as client:
            while clock.monotonic() < end:
                await SCENARIOS[name](ScenarioRun(client, sizes, large))

    asyncio.run(repeat())


async def p99_ms(url: str, neighbour: Future[None]) -> float:
    """Starts tasks at a steady rate until the neighbour is done, also while earlier ones wait."""
    async with coordq.connect_async(url, namespace="steady") as client:

        async def round_trip(due: float) -> float:
            await client.tasks.run("echo")
            return (clock.monotonic() - due) * 1000

        await client.tasks.run("echo", wait_timeout=60)
        trips, due = list[asyncio.Task[float]](), clock.monotonic()
        while len(trips) < 2 or not neighbour.done():
            trips.append(asyncio.create_task(round_trip(due)))
            due += EVERY_S
            await asyncio.sleep(due - clock.monotonic())
        neighbour.result()
        return quantiles(await asyncio.gather(*trips), n=100, method="inclusive")[-1]


def main() -> int:
    """Prints the figures, and returns the exit code."""
    options, chosen = parse_options(__doc__)
    end_on_signals()
    silence_logs()
    sizes, seconds = Sizes().scaled(options.scale), ROUND_S * options.rounds
    cases = [(name, False) for name in chosen] + [(n, True) for n in chosen if n in WITH_VALUES]
    with (
        BenchmarkServer(*SERVER_OPTIONS) as server,
        ProcessGroup() as processes,
        ProcessPoolExecutor(1, get_context("spawn"), silence_logs) as other,
    ):
        replace_data(server, sizes)
        processes.write("agent.py", AGENT)
        processes.worker("steady", f"{server.url}?ns=steady", "agent.py")
        other.submit(sleep, 0).result()  # its start is not measured
        alone = asyncio.run(p99_ms(server.url, other.submit(sleep, 3 * seconds)))
        figures = [Figure("p99 alone, ms", alone)]
        for name, large in cases:
            running = other.submit(disturb, server.url, name, sizes, seconds, large=large)
            added = asyncio.run(p99_ms(server.url, running)) - alone
            figures.append(Figure(f"added by {name}{' with 1 MB' * large}, ms", added, GOAL_MS))
    print(as_goal_table(describe_machine(server.version), figures))
    return 1 if any(one.meets_goal is False for one in figures) else 0
