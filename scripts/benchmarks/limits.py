"""Checks that limits hold: rates over a minute with eight workers, concurrency during crashes."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from itertools import pairwise

from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import BULK, Figures
from benchmarks.workers import RunTimesFile, worker
from coordq import connect

WORKERS = 8
RATE = 100
WINDOW_S = 60
AT_ONCE = 5
TASKS = 600
KILLS = 5


def _accuracy(server: BenchmarkServer, window: str) -> Figures:
    """Counts the starts in a minute, when there are more tasks than the limit allows."""
    amount = RATE * (WINDOW_S + 10)
    run_times = RunTimesFile(amount)
    with connect(server.url) as client:
        client.limits.set("remote", rate=(RATE, 1), window=window)
        for first in range(0, amount, BULK):
            items = [("noop", {"i": i}) for i in range(first, min(first + BULK, amount))]
            client.tasks.enqueue_many(items, limits=["remote"])
        try:
            with worker(server.url, run_times, children=WORKERS):
                begun = len(run_times.wait_for(3 * RATE))  # by then all workers run
                time.sleep(WINDOW_S + 3)
                moments = sorted(moment for moment, _ in run_times.records())
        finally:
            run_times.close()
    server.flush()
    # a sliding window starts tasks in bursts, and the minute has to begin with one
    start = max(pairwise(moments[begun : begun + 2 * RATE]), key=lambda pair: pair[1] - pair[0])[1]
    started = sum(start <= moment < start + WINDOW_S for moment in moments)
    off = (started / (RATE * WINDOW_S) - 1) * 100
    return {
        f"rate ({window}): {RATE} /s over {WINDOW_S} s, {WORKERS} workers, % off": abs(off),
        f"rate ({window}): starts in {WINDOW_S} s": started,
    }


def most_at_once(spans: list[tuple[float, float]]) -> int:
    """Returns how many of these periods overlap at most."""
    steps = [(start, 1) for start, _ in spans] + [(end, -1) for _, end in spans]
    running = peak = 0
    for _, step in sorted(steps):
        running += step
        peak = max(peak, running)
    return peak


def _kill_one(run_times: RunTimesFile) -> None:
    """Kills a process that runs a task; the task comes back, and keeps its slot until then."""
    while True:
        records = run_times.read()
        for (_, pid), (_, woke) in zip(records[::2], records[1::2], strict=True):
            if pid and not woke:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                    return


def _concurrency(server: BenchmarkServer) -> Figures:
    """Tasks of 20 ms, at most five at once, while children of the worker are killed."""
    run_times = RunTimesFile(2 * TASKS)
    with connect(server.url) as client:
        client.limits.set("remote", concurrency=AT_ONCE)
        for first in range(0, TASKS, BULK):
            items = [("sleep", {"i": i, "ms": 20}) for i in range(first, min(first + BULK, TASKS))]
            client.tasks.enqueue_many(items, limits=["remote"])
        try:
            with worker(server.url, run_times, children=WORKERS):
                for turn in range(KILLS):
                    run_times.wait_for(2 * TASKS * turn // (KILLS + 1) + 1)
                    _kill_one(run_times)
                ends = [moment for moment, _ in run_times.wait_for(2 * TASKS)]
        finally:
            run_times.close()
    server.flush()
    return {
        f"concurrency {AT_ONCE}: most at once, {KILLS} kills": most_at_once(
            list(zip(ends[::2], ends[1::2], strict=True))
        )
    }


def limits(server: BenchmarkServer) -> Figures:
    """Measures both kinds of rate limits, and concurrency."""
    return _accuracy(server, "bucket") | _accuracy(server, "sliding") | _concurrency(server)
