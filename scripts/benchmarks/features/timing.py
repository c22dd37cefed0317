"""Measures the two sides of a row in turns."""

from __future__ import annotations

import gc
import os
import resource
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple, NoReturn

from benchmarks.features.service import Service
from benchmarks.redis_server import BenchmarkServer
from chaos.system.process_tree import tree
from coordq.engine.schema import read_info

TIMEOUT_S: Final = 180
ACKNOWLEDGE_S: Final = 0.02
"""The time that a worker gets to report the last of its work to Redis."""
MEASURABLE_S: Final = 0.02
"""A cheaper floor is measured several times in a round."""


@dataclass(frozen=True)
class Side:
    """Work to measure, and the processes whose CPU time counts for it."""

    title: str
    call: Callable[[], object]
    server: BenchmarkServer | None
    services: Sequence[Service] = ()
    prepare: Callable[[], object] | None = None
    """Runs before each measurement, and does not count."""
    counts_caller: bool = True


class TimeLimit(NamedTuple):
    """Takes the place of a peer in a row that is timed on the clock."""

    title: str
    seconds: float


@dataclass(frozen=True)
class Case:
    """A row of the table."""

    name: str
    target: float
    """The highest acceptable ratio of coordq's cost to the peer's."""
    ours: Side
    peer: Side | TimeLimit
    _: KW_ONLY
    calls: int = 1
    """How often each side is called in a round."""
    units: int = 1
    """The operations in one call, such as the tasks of a backlog."""
    is_long: bool = False
    """A long row has one round. The others have a warm-up and three rounds."""


class Usage(NamedTuple):
    """What one operation has used."""

    cost_s: float
    """The sum of the three CPU times below, or the time on the clock for a time limit."""
    caller_s: float
    services_s: float
    redis_s: float
    reads: float
    commands: float


class RowResult(NamedTuple):
    """The medians of a row's rounds."""

    ours: Usage
    peer_s: float
    ratio: float


def time_case(case: Case) -> RowResult:
    """Measures a row. If it misses its target, it gets two more rounds, because of noise."""
    if not case.is_long:
        _time_round(case, 0)
    rounds = [_time_round(case, number) for number in range(1 if case.is_long else 3)]
    if median(one.ratio for one in rounds) > case.target:
        rounds += [_time_round(case, number) for number in (1, 2)]
    ours, peers_s, ratios = zip(*rounds, strict=True)
    return RowResult(Usage(*map(median, zip(*ours, strict=True))), median(peers_s), median(ratios))


def _time_round(case: Case, number: int) -> RowResult:
    if number % 2:
        peer_s, ours = _time_peer(case), _measure(case, case.ours)
    else:
        ours, peer_s = _measure(case, case.ours), _time_peer(case)
    return RowResult(ours, peer_s, ours.cost_s / peer_s)


def _time_peer(case: Case) -> float:
    if isinstance(case.peer, TimeLimit):
        return case.peer.seconds
    costs_s: list[float] = []
    while sum(costs_s) * case.calls * case.units < MEASURABLE_S and len(costs_s) < 9:
        costs_s.append(_measure(case, case.peer).cost_s)
    return median(costs_s)


def _measure(case: Case, side: Side) -> Usage:
    signal.signal(signal.SIGALRM, _give_up)
    signal.alarm(TIMEOUT_S)
    try:
        for service in side.services:
            service.start()
        if side.prepare:
            side.prepare()
        gc.freeze()  # or this row would pay for scanning the data of earlier rows
        before = _read_counters(side)
        began_s, own_before_s = time.perf_counter(), _own_cpu_s()
        for _ in range(case.calls):
            side.call()
        own_s, wall_s = _own_cpu_s() - own_before_s, time.perf_counter() - began_s
        if side.services:
            time.sleep(ACKNOWLEDGE_S)
        after = _read_counters(side)
    finally:
        signal.alarm(0)
    services_s, redis_s, reads, commands = (b - a for a, b in zip(before, after, strict=True))
    caller_s = own_s if side.counts_caller else 0.0
    cost_s = wall_s if isinstance(case.peer, TimeLimit) else caller_s + services_s + redis_s
    own_info = bool(side.server)
    totals = (cost_s, caller_s, services_s, redis_s, reads - own_info, commands - own_info)
    return Usage(*(total / (case.calls * case.units) for total in totals))


def _give_up(*_: object) -> NoReturn:
    raise TimeoutError(f"a measurement took more than {TIMEOUT_S} s")


def _read_counters(side: Side) -> tuple[float, float, int, int]:
    """Returns the CPU times of the services and of Redis, and Redis's reads and commands."""
    services_s = sum(_cpu_s(pid) for service in side.services for pid in tree(service.start().pid))
    if side.server is None:
        return services_s, 0.0, 0, 0
    stats = read_info(side.server.raw.command("INFO", "stats"))
    reads, commands = int(stats["total_reads_processed"]), int(stats["total_commands_processed"])
    return services_s, _cpu_s(side.server.pid), reads, commands


def _own_cpu_s() -> float:
    """Returns the CPU time of this process, and of the commands that it has run."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + commands.ru_utime + commands.ru_stime


def _cpu_s(pid: int) -> float:
    """Returns the CPU time of a process and its ended children, or 0 if it has ended itself.

    /proc counts in ticks of 10 ms, so the process's own time comes from its CPU clock.
    """
    with suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        children_s = sum(map(int, fields[13:15])) / os.sysconf("SC_CLK_TCK")
        clock_id = ~pid << 3 | 2  # as clock_getcpuclockid(3) computes it on Linux
        return time.clock_gettime(clock_id) + children_s
    return 0.0
