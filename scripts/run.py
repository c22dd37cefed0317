#!/usr/bin/env python3
"""Runs one of the programs in the folders beside it: scripts/run.py soak --help."""

from __future__ import annotations

import argparse
import os
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Final

VENV: Final = Path(__file__).resolve().parents[1] / ".venv"
PROGRAMS: Final = {
    "chaos": "chaos.run_chaos",
    "soak": "chaos.soak",
    "stutter": "chaos.stutter",
    "deploys": "chaos.drills.deploys",
    "drill": "chaos.drills.drill",
    "failover": "chaos.drills.failover",
    "failover-loss": "chaos.drills.failover_loss",
    "overload": "chaos.drills.overload",
    "partition": "chaos.drills.partition",
    "scaling": "chaos.drills.scaling",
    "screenshots": "dashboard.screenshots",
    "mutate": "checks.mutate",
    "bench": "benchmarks.features.main",
    "measure": "benchmarks.main",
    "bench-calls": "benchmarks.calls.benchmark",
    "swarm": "benchmarks.swarm.benchmark",
    "compare-peers": "benchmarks.comparisons.compare_peers",
    "compare-durable": "benchmarks.comparisons.compare_durable",
    "compare-rq": "benchmarks.comparisons.compare_rq",
    "evaluate-routes": "benchmarks.routes.evaluate_routes",
}


def restart_in_venv_if_needed() -> None:
    """Continues in the checkout's .venv if this Python lacks coordq, as the system's does."""
    python = VENV / "bin/python"
    is_in_venv = Path(sys.prefix).resolve() == VENV.resolve()
    if find_spec("coordq") is None and python.exists() and not is_in_venv:
        os.execv(python, [str(python), *sys.argv])  # noqa: S606


def main() -> int:
    """Passes the arguments after the program's name on to it, and returns its exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", choices=PROGRAMS, help="each explains its options with --help")
    name = parser.parse_args(sys.argv[1:2]).program
    sys.argv[:2] = [f"{sys.argv[0]} {name}"]
    try:
        exit_code: int = import_module(PROGRAMS[name]).main()
    except ModuleNotFoundError as error:
        sys.exit(f"{name}: {error}. Run ./scripts/install/dev to install it in .venv.")
    return exit_code


if __name__ == "__main__":
    restart_in_venv_if_needed()
    sys.exit(main())
