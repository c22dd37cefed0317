"""Benchmarks tasks. Each function returns named figures, and leaves the server empty."""

from __future__ import annotations

import asyncio
import time
from statistics import quantiles
from typing import NamedTuple

from benchmarks.redis_server import BenchmarkServer, cpu_seconds, pss_mb
from benchmarks.workers import RunTimesFile, drain_rate, worker
from coordq import Client, connect, connect_async
from coordq.base import clock

Figures = dict[str, float]
PAYLOAD = "x" * 100
BULK = 500
ONE = 5_000
MANY = 20_000
DRAIN = 20_000
TRIPS = 1_000
IDLE_S = 10.0
PROBE_S = 0.5
CALLERS = 100
_WARM = 500


def _items(first: int, amount: int) -> list[tuple[str, dict[str, object]]]:
    return [("noop", {"i": i, "payload": PAYLOAD}) for i in range(first, first + amount)]


def enqueue(client: Client, amount: int) -> None:
    """Enqueues so many tasks that do nothing, 500 in a call."""
    for first in range(0, amount, BULK):
        client.tasks.enqueue_many(_items(first, min(BULK, amount - first)))


def enqueue_one(server: BenchmarkServer) -> Figures:
    """Enqueues one at a time, beside EVALSHA of a one-line script, measured before and after."""
    with connect(server.url) as client:
        for i in range(_WARM):
            client.tasks.enqueue("noop", {"i": i, "payload": PAYLOAD})
        before = server.raw.evalsha_rate(PROBE_S)
        start = clock.monotonic()
        for i in range(ONE):
            client.tasks.enqueue("noop", {"i": i, "payload": PAYLOAD})
        rate = ONE / (clock.monotonic() - start)
        raw = (before + server.raw.evalsha_rate(PROBE_S)) / 2
    server.flush()
    return {"enqueue one /s": rate, "raw EVALSHA /s": raw, "enqueue one : raw EVALSHA": rate / raw}


def enqueue_async(server: BenchmarkServer) -> Figures:
    """Enqueues from 100 coroutines at once, which share calls."""

    async def caller(client: object, amount: int) -> None:
        for i in range(amount):
            await client.tasks.enqueue("noop", {"i": i, "payload": PAYLOAD})  # type: ignore[attr-defined]

    async def measure() -> float:
        async with connect_async(server.url) as client:
            await caller(client, _WARM)
            start = clock.monotonic()
            await asyncio.gather(*(caller(client, MANY // CALLERS) for _ in range(CALLERS)))
            return MANY / (clock.monotonic() - start)

    rate = asyncio.run(measure())
    server.flush()
    return {"enqueue from 100 coroutines /s": rate}


def enqueue_bulk(server: BenchmarkServer) -> Figures:
    """Enqueues 500 in a call, beside XADD in pipelines of 500; also memory and Redis's CPU time."""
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
        before = server.raw.xadd_rate(PROBE_S)
        third = server.snapshot()
        start = clock.monotonic()
        enqueue(client, MANY)
        rate = MANY / (clock.monotonic() - start)
        last = server.snapshot()
        raw = (before + server.raw.xadd_rate(PROBE_S)) / 2
    server.flush()
    return {
        "bulk /s": rate,
        "raw XADD, pipelines of 500 /s": raw,
        "bulk : raw XADD": rate / raw,
        "bytes per queued task": (second.memory - first.memory) / 10_000,
        "Redis CPU per bulk-enqueued task, us": (last.cpu_s - third.cpu_s) / MANY * 1e6,
        "commands per bulk-enqueued task": (last.calls - third.calls) / MANY,
    }


def drain(server: BenchmarkServer, children: int) -> Figures:
    """Runs tasks that were enqueued before the worker starts; keeps results, writes events."""
    run_times = RunTimesFile(DRAIN)
    with connect(server.url) as client:
        enqueue(client, DRAIN)
        before = server.snapshot()
        try:
            with worker(server.url, run_times, children=children):
                records = run_times.wait_for(DRAIN)
                while client.queues.get("default").succeeded < DRAIN:
                    time.sleep(0.01)
                after = server.snapshot()
            lost = DRAIN - client.queues.get("default").succeeded
        finally:
            run_times.close()
    server.flush()
    assert lost == 0, f"{lost} tasks were lost"
    label = "1 process" if children == 1 else f"{children} processes"
    figures = {f"drain, {label} /s": drain_rate(records, children)}
    if children == 1:
        figures["Redis CPU per drained task, us"] = (after.cpu_s - before.cpu_s) / DRAIN * 1e6
        figures["commands per drained task"] = (after.calls - before.calls) / DRAIN
    return figures


def round_trip(server: BenchmarkServer) -> Figures:
    """Enqueues a task, runs it on an idle worker, and waits for the result; one after the other."""
    run_times = RunTimesFile(TRIPS + _WARM)
    spent = []
    with connect(server.url) as client, worker(server.url, run_times):
        for i in range(TRIPS + _WARM):
            start = clock.monotonic()
            result = client.tasks.run("noop", {"i": i}, wait_timeout=30)
            if i >= _WARM:
                spent.append((clock.monotonic() - start) * 1000)
            assert result == i, "a result of another task"
    run_times.close()
    server.flush()
    cuts = quantiles(spent, n=100)
    return {"round trip p50, ms": cuts[49], "round trip p99, ms": cuts[98]}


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
