"""Run one RQ application on `rq worker`, `rq worker-pool` and `coordq rq worker`; print a table.

It shows jobs a second, the time from enqueue to result, and what `kill -9` of workers does. All
have the same number of processes and their defaults, and take turns. The exit code is 1 if coordq
lost a job, or did fewer jobs a second than `rq worker`. It takes about six minutes.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from statistics import harmonic_mean, median, quantiles

import rq
from redis import Redis
from rq.job import Job
from rq.version import VERSION

from benchmarks import report
from benchmarks.processes import BenchmarkProcess, ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer
from coordq.base import clock
from coordq.base.process_table import signal_session

RQ, POOL, COORDQ = KINDS = ("rq worker", "rq worker-pool", "coordq rq worker")
TURN_JOBS = 25
"""For each process."""
KILLS = 5
RECOVERY_S = 30.0
"""A job that has not finished so long after the queue was empty counts as lost."""
APPLICATION = """
import time, rq

def empty():
    pass

def short():
    time.sleep(0.01)

def counted():
    job = rq.get_current_job()
    job.connection.hincrby("runs", job.id)
    time.sleep(0.01)
"""
Figures = dict[str, float]


class RQFleet:
    """Workers of one kind, with `processes` processes that run jobs."""

    def __init__(self, group: ProcessGroup, url: str, kind: str, processes: int) -> None:
        self._group = group
        self._numbers = count()
        python = [sys.executable, "-m"]
        self._command = {
            RQ: [*python, "rq.cli", "worker"],
            POOL: [*python, "rq.cli", "worker-pool", "-n", str(processes)],
            COORDQ: [*python, "coordq", "rq", "worker", "default", "-p", str(processes)],
        }[kind] + ["--url", url]
        self._trees = [self._start() for _ in range(processes if kind == RQ else 1)]

    def _start(self) -> BenchmarkProcess:
        return self._group.start(f"worker-{next(self._numbers)}", self._command)

    def kill_and_restart(self) -> None:
        """Kills all processes, the work horses too, as the loss of a machine does."""
        for tree in self._trees:
            signal_session(tree.pid, signal.SIGSTOP)
            for pid in descendants(tree.pid):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            tree.kill()
        self._trees = [self._start() for _ in self._trees]


def descendants(pid: int) -> list[int]:
    """All processes below one; a work horse is not in its worker's process group."""
    listing = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False)
    children = [int(word) for word in listing.stdout.split()]
    return [process for child in children for process in (*descendants(child), child)]


@contextmanager
def working(kind: str, processes: int) -> Iterator[tuple[rq.Queue, RQFleet]]:
    """An empty queue on a server of its own, and workers that have run a few jobs."""
    with BenchmarkServer() as server, ProcessGroup() as group, Redis.from_url(server.url) as redis:
        group.write("rq_application.py", APPLICATION)
        group.env["PYTHONPATH"] = str(group.folder)
        fleet = RQFleet(group, server.url, kind, processes)
        wait_until(lambda: rq.Worker.count(redis) == processes, "the workers")
        queue = rq.Queue(connection=redis)
        rate(queue, "empty", 10)
        queue.connection.delete(queue.finished_job_registry.key)
        yield queue, fleet


def enqueue(queue: rq.Queue, function: str, jobs: int) -> list[Job]:
    """Enqueues all jobs in one transaction."""
    return queue.enqueue_many([queue.prepare_data(f"rq_application.{function}")] * jobs)


def finished(queue: rq.Queue) -> int:
    """How many jobs have finished."""
    return int(queue.finished_job_registry.get_job_count(cleanup=False))


def rate(queue: rq.Queue, function: str, jobs: int) -> float:
    """Jobs a second, from a full queue to the last result."""
    goal = finished(queue) + jobs
    enqueue(queue, function, jobs)
    began = clock.monotonic()
    wait_until(lambda: finished(queue) >= goal, "the jobs", within_s=600)
    return jobs / (clock.monotonic() - began)


def round_trip_ms(queue: rq.Queue) -> float:
    """From before `enqueue` until the producer has the result, with idle workers."""
    time.sleep(0.02)
    began = clock.monotonic()
    assert queue.enqueue("rq_application.empty").latest_result(timeout=60) is not None
    return 1000 * (clock.monotonic() - began)


def speed(processes: int, turns: int) -> dict[str, Figures]:
    """The figures without faults. Turns are short, since a shared machine changes its speed."""
    samples: dict[tuple[str, str], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        queues = {kind: stack.enter_context(working(kind, processes))[0] for kind in KINDS}
        for kind, queue in list(queues.items()) * turns:
            samples[kind, "empty"].append(rate(queue, "empty", TURN_JOBS * processes))
            samples[kind, "short"].append(rate(queue, "short", TURN_JOBS * processes))
            samples[kind, "ms"] += [round_trip_ms(queue) for _ in range(10)]
    return {
        kind: {
            "empty jobs /s": harmonic_mean(samples[kind, "empty"]),
            "jobs of 10 ms /s": harmonic_mean(samples[kind, "short"]),
            "enqueue to result, p50, ms": median(samples[kind, "ms"]),
            "enqueue to result, p99, ms": quantiles(samples[kind, "ms"], n=100)[98],
        }
        for kind in KINDS
    }


def under_kills(queue: rq.Queue, fleet: RQFleet, jobs: int) -> Figures:
    """Kills all workers five times, evenly over the jobs; new ones start at once."""
    enqueue(queue, "counted", jobs)
    for number in range(1, KILLS + 1):
        left = jobs - jobs * number // (KILLS + 1)
        wait_until(lambda left=left: queue.count <= left, "progress", within_s=600)  # type: ignore[misc]
        fleet.kill_and_restart()
    killed_at = clock.monotonic()
    wait_until(lambda: queue.count == 0, "an empty queue", within_s=600)
    with suppress(TimeoutError):
        wait_until(lambda: finished(queue) == jobs, "all jobs", within_s=RECOVERY_S)
    lost = jobs - finished(queue)
    runs = queue.connection.hvals("runs")
    title = f"{KILLS} kills in {jobs:,} jobs"
    return {
        f"{title}: lost": lost,
        f"{title}: run twice": sum(int(count) > 1 for count in runs),
        f"{title}: last kill to last job, s": float("inf")
        if lost
        else clock.monotonic() - killed_at,
    }


def measure(*, processes: int, jobs: int, turns: int) -> dict[str, Figures]:
    """All figures, by kind of worker."""
    figures = speed(processes, turns)
    for kind in KINDS:
        print(f"{kind}, with kills ...", file=sys.stderr, flush=True)
        with working(kind, processes) as (queue, fleet):
            figures[kind] |= under_kills(queue, fleet, jobs)
    return figures


def shown(value: float) -> str:
    """A count as it is, a measurement with its significant digits."""
    if isinstance(value, int):
        return str(value)
    return "never" if value == float("inf") else report.format_value(value)


def main() -> int:
    """Measures and prints; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--processes", type=int, default=2, help="of each kind; default: 2")
    parser.add_argument("--jobs", type=int, default=2000, help="with kills; default: 2000")
    parser.add_argument("--turns", type=int, default=20, help="without kills; default: 20")
    options = parser.parse_args()
    end_on_signals()
    with BenchmarkServer() as server:
        facts = report.describe_machine(server.version) | {"rq": VERSION} | vars(options)
    figures = measure(**vars(options))
    ours = figures[COORDQ]
    rows = [(name, *(shown(figures[kind][name]) for kind in KINDS)) for name in ours]
    print(*(f"{name}: {value}" for name, value in facts.items()), "", sep="\n")
    print(*report.markdown_table([("figure", *KINDS), *rows]), sep="\n")
    missed = [
        name
        for name, value in ours.items()
        if (name.endswith("/s") and value < figures[RQ][name]) or (name.endswith("lost") and value)
    ]
    print(f"\nmissed: {'; '.join(missed)}" if missed else "\nall goals were met")
    return int(bool(missed))
