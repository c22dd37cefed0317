"""Measure what the heartbeats of a large fleet cost Redis, and what its supervisor costs.

One process simulates --workers workers, each with a connection of its own. Each claims --tasks
tasks and then sends a heartbeat every --beat seconds, on the schedule of a real worker, with all
its claims. When it looks or sends a full heartbeat, its info has changed since the last time (the
info comes from a real worker at the start). Redis is a private one without persistence.

First PINGs are sent on the same schedule, which is what any message costs; then heartbeats for
--seconds; then heartbeats for as long beside two supervisors, one that leads and one that waits.
Each figure is the median of ten windows. CPU is in percent of one core, from INFO and /proc;
commands include those inside scripts. The exit code is 1 when a goal is missed or a worker was
reported as failed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Any

import coordq
from benchmarks.processes import BenchmarkProcess, ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer, cpu_seconds
from benchmarks.report import Figure, as_goal_table, describe_machine
from coordq.base import clock
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection, open_async_engine
from coordq.engine.schema import read_info
from coordq.errors import CoordqError
from coordq.fleet.supervisor.calls import get_leader
from coordq.work.tasks.calls.claim import ClaimRequest, claim, join_routes
from coordq.work.tasks.calls.heartbeat import (
    HeartbeatRequest,
    brief_heartbeat,
    heartbeat,
    read_brief_reply,
)
from coordq.work.worker.heartbeat import BeatKind, HeartbeatSchedule

FAILURES = (
    "worker-suspect",
    "worker-dead",
    "partition-detected",
    "worker-flapping",
    "lease-expired",
    "redis-outage",
    "leader-isolated",
)
ZONES = 10
SETTLE_BEATS = 4.0
WINDOWS = 10
BEATS_GOAL = 3.0
SUPERVISOR_GOAL = 10.0
AGENT = """
from coordq import Agent

agent = Agent("swarm")

@agent.task
async def hold(i: int) -> int:
    return i
"""


class SimulatedWorkers:
    """Simulated workers: claims and heartbeats through the calls of real ones."""

    def __init__(
        self, engine: AsyncEngine, options: argparse.Namespace, info: dict[str, Any]
    ) -> None:
        self.beats = self.full = self.lost = self.errors = self.claims = 0
        self._engine = engine
        self._root = keys.root(engine.namespace, 0)
        self._options = options
        self._info = info
        self._random = random.Random(options.seed)
        self._lease_ms = int(options.beat * 5000)
        self._connections: list[DedicatedConnection] = []
        self._loops: list[asyncio.Task[None]] = []

    async def connect(self) -> None:
        """Opens all connections, and sends a PING as often as there will be heartbeats."""
        for _ in range(self._options.workers):
            connection = await self._engine.dedicated(0)
            self._connections.append(connection)
            self._loops.append(
                asyncio.create_task(self._send_regularly(partial(connection.execute, "PING")))
            )

    async def begin(self) -> None:
        """Gives each worker its tasks, and starts its heartbeats."""
        await self._stop_loops()
        for number, connection in enumerate(self._connections):
            info = {**self._info, "worker": f"swarm.{number}", "zone": f"zone-{number % ZONES}"}
            schedule = HeartbeatSchedule(beat_s=self._options.beat, lease_s=self._lease_ms / 1000)
            await self._beat(connection, info, (), schedule)
            members = await self._claim(connection, number) if self._options.tasks else ()
            self.claims += len(members)
            beats = partial(self._beat, connection, info, members, schedule)
            self._loops.append(asyncio.create_task(self._send_regularly(beats)))

    async def _claim(self, connection: DedicatedConnection, number: int) -> tuple[str, ...]:
        who = f"swarm.{number}/0.0:a"
        nonce = f"swarm{number}"
        request = ClaimRequest(
            who, nonce, self._options.tasks, "default", join_routes(["hold"]), self._lease_ms
        )
        return tuple(claimed.key for claimed in (await connection.run(claim(0, request))).claims)

    async def _send_regularly(self, send: Callable[[], Awaitable[object]]) -> None:
        """Calls `send` again and again, on the schedule of one worker."""
        pause_s = self._random.uniform(0, self._options.beat)
        while True:
            await asyncio.sleep(pause_s)
            began = clock.monotonic()
            try:
                await send()
            except CoordqError:
                self.errors += 1
            due_s = self._options.beat * self._random.uniform(0.98, 1.02)
            pause_s = max(0.0, due_s + began - clock.monotonic())

    async def _beat(
        self,
        connection: DedicatedConnection,
        info: dict[str, Any],
        members: tuple[str, ...],
        schedule: HeartbeatSchedule,
    ) -> None:
        self.beats += 1
        began = clock.monotonic()
        kind = schedule.next(began)
        info["running"] = len(members)
        info["succeeded"] += self._random.randrange(1, 100)  # it works: never the same info twice
        text = (
            b"" if kind is BeatKind.KEEP_ALIVE else json.dumps(info, separators=(",", ":")).encode()
        )
        request = HeartbeatRequest(info["worker"], members, text, self._lease_ms)
        if kind is not BeatKind.FULL:
            now_ms = schedule.redis_ms(began)
            detailed = kind is BeatKind.CHECK
            replies = await connection.attempt(
                *brief_heartbeat(self._root, request, now_ms, detailed=detailed)
            )
            received_s = clock.monotonic()
            answer = read_brief_reply(request, replies)
            if answer.ok and answer.detailed:
                schedule.expiry_s = lease_end_s(answer.lease_expires_in_ms)
                schedule.record_check(sent_s=began, received_s=received_s, now_ms=answer.now_ms)
            elif answer.ok:
                schedule.record_keep_alive(sent_s=began)
            if answer.ok and not answer.claims_missing:
                return
            request = replace(request, info=json.dumps(info, separators=(",", ":")).encode())
        sent = clock.monotonic()
        reply = await connection.run(heartbeat(0, request))
        schedule.record_full(sent_s=sent, received_s=clock.monotonic(), now_ms=reply.now_ms)
        schedule.expiry_s = lease_end_s(reply.lease_expires_in_ms)
        self.full += 1
        self.lost += len(reply.lost)

    async def end(self) -> None:
        """Stops all heartbeats, and closes the connections."""
        await self._stop_loops()
        for connection in self._connections:
            await connection.close()

    async def _stop_loops(self) -> None:
        for loop in self._loops:
            loop.cancel()
        await asyncio.gather(*self._loops, return_exceptions=True)
        self._loops.clear()


def lease_end_s(in_ms: int | None) -> float:
    """When the first lease ends, on the monotonic clock."""
    return math.inf if in_ms is None else clock.monotonic() + in_ms / 1000


class UsageMeter:
    """Reads what Redis, the supervisors and the simulated workers use."""

    def __init__(
        self,
        server: BenchmarkServer,
        workers: SimulatedWorkers,
        supervisors: list[BenchmarkProcess],
    ) -> None:
        self._server = server
        self._workers = workers
        self._supervisors = supervisors
        self._first = self._read()

    def rates(self) -> dict[str, float]:
        """Usage a second, since the last call."""
        last = self._read()
        first = self._first
        self._first = last
        spent_s = last["at"] - first["at"]
        return {name: (last[name] - first[name]) / spent_s for name in last}

    def _read(self) -> dict[str, float]:
        fields = read_info(self._server.raw.command("INFO", "everything"))
        spent = [cpu_seconds(process.pid) for process in self._supervisors]
        return {
            "at": clock.monotonic(),
            "redis": float(fields["used_cpu_sys"]) + float(fields["used_cpu_user"]),
            "calls": float(self._server.snapshot().calls),
            "in": float(fields["total_net_input_bytes"]),
            "out": float(fields["total_net_output_bytes"]),
            "beats": float(self._workers.beats),
            "full": float(self._workers.full),
            "leader": spent[0] if spent else 0.0,
            "stand-by": sum(spent[1:]),
        }


def take_info(server: BenchmarkServer, processes: ProcessGroup) -> dict[str, Any]:
    """Returns the info of a real worker that has done some work."""
    processes.write("agent.py", AGENT)
    with coordq.connect(server.url) as client:
        model = processes.worker("model", server.url, "agent.py", "--concurrency", "100")
        for handle in client.tasks.enqueue_many([("hold", {"i": i}) for i in range(500)]):
            handle.result(timeout=60)
        results = wait_until(
            lambda: next((w.info for w in client.workers.list() if w.info["succeeded"] > 0), None),
            "the worker reports its work",
        )
        model.end()
    server.flush()
    return results


def start_supervisors(server: BenchmarkServer, processes: ProcessGroup) -> list[BenchmarkProcess]:
    """Starts two; the first leads before the second begins."""
    started = []
    with coordq.connect(server.url) as client:
        for name in ("leads", "waits"):
            started.append(processes.supervisor(name, server.url))
            known = len(started)
            wait_until(
                lambda known=known: len(client.engine.run(get_leader()).supervisors) == known,  # type: ignore[misc]
                f"{name} campaigns",
            )
    return started


async def measure(
    options: argparse.Namespace, server: BenchmarkServer, processes: ProcessGroup
) -> dict[str, Any]:
    """Runs all phases; returns the usage in each, and what happened."""
    info = await asyncio.to_thread(take_info, server, processes)
    async with coordq.connect_async(server.url) as client:
        items = [("hold", {"i": i}) for i in range(options.workers * options.tasks)]
        await client.tasks.enqueue_many(items)
    engine = await open_async_engine(server.url)
    workers = SimulatedWorkers(engine, options, info)
    settle_s = options.beat * SETTLE_BEATS
    await workers.connect()
    await asyncio.sleep(settle_s)
    pings = await _measure_usage(options.seconds / 3, UsageMeter(server, workers, []))
    await workers.begin()
    await asyncio.sleep(settle_s)
    unwatched = await _measure_usage(options.seconds, UsageMeter(server, workers, []))
    supervisors = await asyncio.to_thread(start_supervisors, server, processes)
    await asyncio.sleep(settle_s)
    watched = await _measure_usage(options.seconds, UsageMeter(server, workers, supervisors))
    with coordq.connect(server.url) as sync:
        reported = [event for event in sync.events() if event.kind in FAILURES]
    await workers.end()
    await engine.close()
    text = json.dumps(info, separators=(",", ":"))
    rates = {"pings": pings, "unwatched": unwatched, "watched": watched}
    return {**rates, "workers": workers, "reported": reported, "info": len(text)}


async def _measure_usage(seconds: float, meter: UsageMeter) -> dict[str, float]:
    """Returns the median of each rate over some windows."""
    results = []
    for _ in range(WINDOWS):
        await asyncio.sleep(seconds / WINDOWS)
        results.append(meter.rates())
    return {name: median(rates[name] for rates in results) for name in results[0]}


def figures(results: dict[str, Any]) -> list[Figure]:
    """The rows of the table."""
    unwatched = results["unwatched"]
    watched = results["watched"]
    beats = results["unwatched"]["beats"]
    extra = watched["redis"] - unwatched["redis"]
    return [
        Figure("heartbeats /s", beats),
        Figure("of which by script, %", unwatched["full"] / beats * 100),
        Figure("heartbeats, % of one core of Redis", unwatched["redis"] * 100, BEATS_GOAL),
        Figure("as many PINGs, % of one core of Redis", results["pings"]["redis"] * 100),
        Figure("Redis CPU per heartbeat, us", unwatched["redis"] / beats * 1e6),
        Figure("commands per heartbeat", unwatched["calls"] / beats),
        Figure("bytes in per heartbeat", unwatched["in"] / beats),
        Figure("bytes out per heartbeat", unwatched["out"] / beats),
        Figure("leading supervisor, % of a core", watched["leader"] * 100, SUPERVISOR_GOAL),
        Figure("waiting supervisor, % of a core", watched["stand-by"] * 100),
        Figure("the two, % of a core of Redis more", extra * 100),
        Figure("commands /s of the two", watched["calls"] - unwatched["calls"]),
        Figure("claims that were lost", float(results["workers"].lost), 0),
        Figure("heartbeats that failed", float(results["workers"].errors), 0),
        Figure("events that report a failure", float(len(results["reported"])), 0),
    ]


def main() -> int:
    """Measures and prints; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=1000)
    parser.add_argument("--tasks", type=int, default=10, help="that each worker runs")
    parser.add_argument("--beat", type=float, default=2.0, help="seconds; leases are five times it")
    parser.add_argument("--seconds", type=float, default=60.0, help="that each run is measured")
    parser.add_argument("--seed", type=int, default=1, help="of the schedules")
    options = parser.parse_args()
    end_on_signals()
    with BenchmarkServer() as server, ProcessGroup() as processes:
        facts = describe_machine(server.version)
        results = asyncio.run(measure(options, server, processes))
    facts |= {"fleet": f"{options.workers} workers, {results['workers'].claims} claims"}
    facts |= {"beat": f"{options.beat:g} s, info of {results['info']} bytes, seed {options.seed}"}
    rows = figures(results)
    print(as_goal_table(facts, rows))
    for event in results["reported"][:20]:
        print(f"  {event.at} {event.kind} {event.subject}: {event.detail}")
    return 1 if any(row.meets_goal is False for row in rows) else 0
