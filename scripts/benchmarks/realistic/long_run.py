"""Measures whether a turn of an agent costs more late in its run than early.

A turn is a step of 1 kB, and a child that takes 100 ms and returns 20 kB.
"""

from __future__ import annotations

from typing import Final

from benchmarks.processes import wait_until
from benchmarks.realistic.deployment import TIMEOUT_S, Deployment, ResourceUse
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures

EARLY: Final = 10
LATE: Final = 1_000
MEASURED: Final = 40


def _cost_of_turn(deployment: Deployment, turn: int) -> ResourceUse:
    """Brings a new run to this turn, and returns the mean cost of the next ones."""
    paused = deployment.processes.folder / "paused"
    arguments = {"earlier": turn, "measured": MEASURED, "pause_file": str(paused)}
    handle = deployment.client.tasks.enqueue("converse", arguments)
    wait_until(paused.exists, f"the run has reached turn {turn}", within_s=TIMEOUT_S)
    with deployment.measure(MEASURED) as used:
        paused.unlink()
        wait_until(paused.exists, "the measured turns are over", within_s=TIMEOUT_S)
    paused.unlink()
    handle.result(TIMEOUT_S)
    return used


def long_run(server: BenchmarkServer) -> Figures:
    """Measures an early and a late turn on a default worker."""
    with Deployment(server) as deployment:
        deployment.start_worker()
        costs = {turn: _cost_of_turn(deployment, turn) for turn in (EARLY, LATE)}
    figures = {}
    for turn, used in costs.items():
        figures[f"turn {turn:,}: worker CPU, ms"] = used.worker_cpu_us / 1000
        figures[f"turn {turn:,}: Redis CPU, ms"] = used.redis_cpu_us / 1000
        figures[f"turn {turn:,}: read from Redis, kB"] = used.bytes_read / 1000
    if early_us := costs[EARLY].worker_cpu_us:  # it is 0 without /proc
        figures[f"worker CPU, turn {LATE:,} : turn {EARLY}"] = costs[LATE].worker_cpu_us / early_us
    return figures
