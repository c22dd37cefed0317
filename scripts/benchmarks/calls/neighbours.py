"""Measure how much one namespace delays another on the same Redis.

One namespace has a worker, and starts a task every 10 ms. The time from when a task is due until
its result has arrived is measured alone, and while the other namespace runs each scenario of
`bench-calls`; so is the time of a single request, which enqueues another task. The exit code is 1
if a scenario adds over 25 ms to a 99th percentile. These are times by the clock, so the machine
should be quiet. As a control, the same requests go to a second Redis that nobody else uses: what
they lose is lost to the machine's processors, not to sharing a Redis.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ProcessPoolExecutor
from functools import partial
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
CONTROL: Final = "round trip on another Redis"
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


async def p99_ms(url: str, control_url: str, neighbour: Future[None]) -> dict[str, float]:
    """Starts tasks at a steady rate until the neighbour is done, also while earlier ones wait."""
    async with (
        coordq.connect_async(url, namespace="steady") as client,
        coordq.connect_async(control_url, namespace="steady") as control,
    ):
        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "round trip": partial(client.tasks.run, "echo"),
            "enqueue": partial(client.tasks.enqueue, "echo", queue="unserved"),
            CONTROL: partial(control.tasks.run, "echo"),
        }

        async def timed(kind: str, due: float) -> tuple[str, float]:
            await calls[kind]()
            return kind, (clock.monotonic() - due) * 1000

        await client.tasks.run("echo", wait_timeout=60)
        await control.tasks.run("echo", wait_timeout=60)
        started = list[asyncio.Task[tuple[str, float]]]()
        due = clock.monotonic()
        while len(started) < 2 * len(calls) or not neighbour.done():
            for kind in calls:
                started.append(asyncio.create_task(timed(kind, due)))
                due += EVERY_S / len(calls)
                await asyncio.sleep(due - clock.monotonic())
        neighbour.result()
        times = await asyncio.gather(*started)
    by_kind = {kind: [ms for name, ms in times if name == kind] for kind in calls}
    return {kind: quantiles(ms, n=100, method="inclusive")[-1] for kind, ms in by_kind.items()}


def main() -> int:
    """Prints the figures, and returns the exit code."""
    options, chosen = parse_options(__doc__)
    end_on_signals()
    silence_logs()
    sizes = Sizes().scaled(options.scale)
    seconds = ROUND_S * options.rounds
    cases = [(name, False) for name in chosen] + [(n, True) for n in chosen if n in WITH_VALUES]
    with (
        BenchmarkServer(*SERVER_OPTIONS) as server,
        BenchmarkServer() as control,
        ProcessGroup() as processes,
        ProcessPoolExecutor(1, get_context("spawn"), silence_logs) as other,
    ):
        replace_data(server, sizes)
        processes.write("agent.py", AGENT)
        processes.worker("steady", f"{server.url}?ns=steady", "agent.py")
        processes.worker("control", f"{control.url}?ns=steady", "agent.py")
        other.submit(sleep, 0).result()  # its start is not measured
        alone = asyncio.run(p99_ms(server.url, control.url, other.submit(sleep, 3 * seconds)))
        figures = [Figure(f"p99 alone: {kind}, ms", ms) for kind, ms in alone.items()]
        for name, large in cases:
            running = other.submit(disturb, server.url, name, sizes, seconds, large=large)
            for kind, ms in asyncio.run(p99_ms(server.url, control.url, running)).items():
                title = f"added by {name}{' with 1 MB' * large}: {kind}, ms"
                figures.append(
                    Figure(title, ms - alone[kind], None if kind == CONTROL else GOAL_MS)
                )
    print(as_goal_table(describe_machine(server.version), figures))
    return 1 if any(figure.meets_goal is False for figure in figures) else 0
