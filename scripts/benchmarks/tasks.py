"""What many benchmarks share: enqueues in bulk, and the cost of an idle worker."""

from __future__ import annotations

import time
from statistics import quantiles
from typing import NamedTuple

from benchmarks.redis_server import BenchmarkServer, cpu_seconds, pss_mb
from coordq import Client, connect
from coordq.base import clock

Figures = dict[str, float]
PAYLOAD = "x" * 100
BULK = 500
MANY = 20_000
DRAIN = 20_000
IDLE_S = 10.0
_WARM = 500


def _items(first: int, amount: int) -> list[tuple[str, dict[str, object]]]:
    return [("noop", {"i": i, "payload": PAYLOAD}) for i in range(first, first + amount)]


def enqueue(client: Client, amount: int) -> None:
    """Enqueues so many tasks that do nothing, 500 in a call."""
    for first in range(0, amount, BULK):
        client.tasks.enqueue_many(_items(first, min(BULK, amount - first)))


def quantile(values: list[float], percent: int) -> float:
    """Returns the value that is larger than this percentage of the values."""
    return quantiles(values, n=100)[percent - 1]


def enqueue_bulk(server: BenchmarkServer) -> Figures:
    """Enqueues 500 tasks in a call, and measures the rate and what Redis needs for a task."""
    with connect(server.url) as client:
        enqueue(client, 100)
        server.raw.command("SCRIPT", "FLUSH")  # Redis 7.4 counts Lua's garbage as used memory
        first = server.snapshot()
        enqueue(client, 10_000)
        server.raw.command("SCRIPT", "FLUSH")
        second = server.snapshot()
        server.flush()
    with connect(server.url) as client:
        enqueue(client, _WARM)
        third = server.snapshot()
        start = clock.monotonic()
        enqueue(client, MANY)
        rate = MANY / (clock.monotonic() - start)
        last = server.snapshot()
    server.flush()
    return {
        "bulk /s": rate,
        "bytes per queued task": (second.memory - first.memory) / 10_000,
        "Redis CPU per bulk-enqueued task, us": (last.cpu_s - third.cpu_s) / MANY * 1e6,
        "commands per bulk-enqueued task": (last.calls - third.calls) / MANY,
    }


class IdleCost(NamedTuple):
    """The cost of an idle worker: its parent and its child together."""

    commands: float
    """Redis commands a second."""
    percent: float
    """CPU, in percent of a core."""
    memory: float
    """Memory of the child, in MB (PSS)."""


def measure_idle(server: BenchmarkServer, client: Client, pid: int) -> IdleCost:
    """Measures the only worker, once it is idle. `pid` is that of its parent process."""
    child = int(client.workers.list()[0].info["children"][0]["pid"])
    time.sleep(1)
    before = server.snapshot()
    cpu_before = cpu_seconds(pid) + cpu_seconds(child)
    time.sleep(IDLE_S)
    after = server.snapshot()
    cpu_after = cpu_seconds(pid) + cpu_seconds(child)
    calls = (after.calls - before.calls) / IDLE_S
    return IdleCost(calls, (cpu_after - cpu_before) / IDLE_S * 100, pss_mb(child))
