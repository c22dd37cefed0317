"""Benchmarks what many suspended runs take of Redis's memory, and how fast they wake.

Each run has stored one step of 100 bytes, and waits for a signal. One worker process runs them.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Final

from redis import Redis

from benchmarks.tasks import Figures
from benchmarks.workers import RunTimesFile, worker
from coordq import Agent, Client, Context, connect, new_id
from coordq.base import clock

RUNS: Final = 100_000
SINGLE_WAKES: Final = 50
TIMEOUT_S: Final = 900
agent = Agent("suspended")


async def draft() -> str:
    """Returns the result of the step."""
    return "x" * 100


@agent.task
async def waiting(ctx: Context, signal: str) -> None:
    """Stores a step, and waits."""
    await ctx.step("draft", draft)
    await ctx.wait_signal(signal)


def _seconds_until(condition: Callable[[], bool]) -> float:
    began = clock.monotonic()
    while not condition():
        if clock.monotonic() - began > TIMEOUT_S:
            raise TimeoutError("the worker has not got through the runs")
        time.sleep(0.02)
    return clock.monotonic() - began


def _wake_one_ms(client: Client) -> float:
    """Returns the time from the signal of one run to its result."""
    handle = waiting.enqueue(client, "one")
    _seconds_until(lambda: handle.get().state == "suspended")
    began = clock.monotonic()
    client.tasks.signal("one")
    handle.result(TIMEOUT_S)
    return (clock.monotonic() - began) * 1000


def suspended_runs(server_url: str) -> Figures:
    """Suspends `RUNS` runs, wakes single ones beside them, and then wakes them all."""
    url = f"{server_url}?ns=suspended-{new_id()}"
    with (
        Redis.from_url(server_url) as server,
        connect(url) as client,
        closing(RunTimesFile(1)) as unused,
        worker(url, unused, agents=Path(__file__)),
    ):
        _wake_one_ms(client)  # loads the scripts
        empty_bytes = server.info("memory")["used_memory"]
        client.tasks.enqueue_many([("waiting", {"signal": "all"})] * RUNS)
        _seconds_until(lambda: client.queues.get("default").suspended == RUNS)
        used_bytes = server.info("memory")["used_memory"] - empty_bytes
        one_ms = median(_wake_one_ms(client) for _ in range(SINGLE_WAKES))
        all_succeeded = client.queues.get("default").succeeded + RUNS
        began = clock.monotonic()
        client.tasks.signal("all")
        signal_s = clock.monotonic() - began
        rest_s = _seconds_until(lambda: client.queues.get("default").succeeded == all_succeeded)
    return {
        f"suspended: memory of {RUNS:,} runs, MB": used_bytes / 1e6,
        "suspended: wake one beside them, to its result, p50, ms": one_ms,
        "suspended: wake all with one signal, s": signal_s,
        "suspended: wake all, to the last result, s": signal_s + rest_s,
    }
