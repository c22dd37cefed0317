"""A chaos run of up to an hour: 200,000 tasks, 300 faults and pauses of up to 90 seconds."""

import sys

from chaos import run_chaos

LONG = ["--tasks", "200000", "--faults", "300", "--duration", "13m"]
LONG += ["--pauses", "5,10,20,45,90"]


def main() -> int:
    """Returns the exit code of the run."""
    return run_chaos.main([*LONG, *sys.argv[1:]])
