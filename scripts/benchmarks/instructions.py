"""Counts the instructions that Redis executes for a plain task, with Valgrind.

Times vary by more than most changes of the scripts cost, and these counts hardly vary. Each is the
difference between a server that has run a few tasks and one that has run more.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.direct_calls import run_all
from benchmarks.redis_server import BenchmarkServer
from coordq import Agent, connect

FEW = 100
CASES = {"one by one": (1, 2000), "in batches": (100, 20_000)}
"""How many tasks share each call, and how many are counted."""


def run_tasks(url: str, amount: int, at_once: int) -> None:
    """Enqueues, claims and finishes tasks without options."""

    @Agent("bench").task
    def noop() -> None:
        pass

    with connect(url) as client:
        for _ in range(amount // at_once):
            client.tasks.enqueue_many([noop.item()] * at_once)
        assert len(run_all(client, at_once)) == amount


def _count(python: str, amount: int, at_once: int) -> int:
    """Returns the instructions of a server's whole life. The coordq of `python` is its client."""
    with tempfile.NamedTemporaryFile("r") as counts:
        valgrind = (
            *("valgrind", "--tool=cachegrind", "--cache-sim=no", f"--log-file={os.devnull}"),
            f"--cachegrind-out-file={counts.name}",
        )
        with BenchmarkServer("--hz", "1", launcher=valgrind) as server:
            # With -P, the checkout in the working directory does not replace that of `python`.
            command = [python, "-P", "-m", __name__, server.url, str(amount), str(at_once)]
            scripts = str(Path(__file__).parents[1])
            subprocess.run(command, env=os.environ | {"PYTHONPATH": scripts}, check=True)
        (total,) = re.findall(r"^summary: (\d+)", counts.read(), re.MULTILINE)
    return int(total)


def _per_task(python: str, at_once: int, amount: int) -> float:
    return (_count(python, FEW + amount, at_once) - _count(python, FEW, at_once)) / amount


def instructions(against: str | None = None) -> dict[str, float]:
    """Measures this checkout, and compares it with that of the Python `against`, if given."""
    if shutil.which("valgrind") is None:
        sys.exit("The benchmark `instructions` needs valgrind on PATH.")
    figures = {}
    for case, (at_once, amount) in CASES.items():
        own = _per_task(sys.executable, at_once, amount)
        figures[f"instructions per plain task, {case}"] = own
        if against:
            other = _per_task(against, at_once, amount)
            figures[f"instructions per plain task, {case}, other checkout"] = other
            figures[f"instructions per plain task, {case}, % more"] = 100 * (own / other - 1)
    return figures


if __name__ == "__main__":
    run_tasks(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
