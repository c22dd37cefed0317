"""A chaos run of a quarter of an hour: 200,000 tasks and 300 faults, with the same options."""

import sys

from chaos import run_chaos

LONG = ["--tasks", "200000", "--faults", "300", "--duration", "13m"]


def main() -> int:
    """Returns the exit code of the run."""
    return run_chaos.main([*LONG, *sys.argv[1:]])
