"""Measures how much longer calls take if they wait for the replicas.

Two namespaces share one primary with two replicas, and take turns. All servers are on this machine:
on a network, each wait also takes a round trip to the slowest replica.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks.processes import wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.state import steps
from benchmarks.tasks import BULK, DRAIN, PAYLOAD, Figures, enqueue
from benchmarks.workers import RunTimesFile, drain_rate, worker
from coordq import Client, connect
from coordq.engine._sync.durability_setting import turn_off

REPLICAS: Final = 2
CALLS: Final = 2_000
BATCHES: Final = 20


@contextmanager
def _primary_with_replicas() -> Iterator[BenchmarkServer]:
    with ExitStack() as stack:
        primary = stack.enter_context(BenchmarkServer("--repl-diskless-sync-delay", "0"))
        for _ in range(REPLICAS):
            stack.enter_context(BenchmarkServer("--replicaof", "127.0.0.1", str(primary.port)))

        def do_all_confirm() -> bool:
            primary.raw.command("SET", "ready", 1)
            return bool(primary.raw.command("WAIT", REPLICAS, 100) == REPLICAS)

        wait_until(do_all_confirm, "the replicas follow")
        yield primary


def _enqueue_ms(client: Client, _url: str) -> float:
    call = partial(client.tasks.enqueue, "noop", {"i": 0, "payload": PAYLOAD})
    return median(steps.time_each(call, CALLS))


def _bulk_ms(client: Client, _url: str) -> float:
    return median(steps.time_each(partial(enqueue, client, BULK), BATCHES)) / BULK


def _drain_ms(client: Client, url: str) -> float:
    enqueue(client, DRAIN)
    with closing(RunTimesFile(DRAIN)) as run_times, worker(url, run_times):
        return 1000 / drain_rate(run_times.wait_for(DRAIN), 1)


def _step_ms(client: Client, url: str) -> float:
    with closing(RunTimesFile(1)) as unused, worker(url, unused, agents=Path(steps.__file__)):
        took: list[float] = client.tasks.run("async_steps", {"amount": CALLS}, wait_timeout=600)
    return median(took)


def _round_trip_ms(client: Client, url: str) -> float:
    with closing(RunTimesFile(1)) as run_times, worker(url, run_times):
        call = partial(client.tasks.run, "noop", {"i": 0}, wait_timeout=60)
        return median(steps.time_each(call, CALLS))


_WORKLOADS: Final[dict[str, Callable[[Client, str], float]]] = {
    "enqueue": _enqueue_ms,
    "bulk enqueue": _bulk_ms,
    "drain": _drain_ms,
    "step": _step_ms,
    "round trip": _round_trip_ms,
}


def durability() -> Figures:
    """Returns the time for one task or step without and with the wait."""
    figures: Figures = {}
    with _primary_with_replicas() as primary:
        off_url = f"{primary.url}?ns=off"
        on_url = f"{primary.url}?ns=on&durability=replicas"
        for name, measure_ms in _WORKLOADS.items():
            with connect(off_url) as off, connect(on_url) as on:
                turn_off(off.engine)
                off_ms = measure_ms(off, off_url)
                on_ms = measure_ms(on, on_url)
            primary.flush()
            figures[f"durability: {name}, off, us"] = off_ms * 1000
            figures[f"durability: {name}, on, us"] = on_ms * 1000
            figures[f"durability: {name}, on : off"] = on_ms / off_ms
    return figures
