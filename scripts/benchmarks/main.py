"""Take the measurements that `bench` does not: sizing, faults, accuracy and large fleets.

Each figure is taken --reps times, and printed with its median, minimum and maximum. Shared machines
drift by a factor of two between minutes. The exit code is 1 when a goal was missed.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.processes import end_on_signals
from benchmarks.run import REPEATED, STEPS, run


def main() -> int:
    """Measures what the options name; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    names_help = f"some of {', '.join(STEPS)}"
    parser.add_argument("names", nargs="+", choices=STEPS, metavar="NAME", help=names_help)
    reps_help = f"how often each figure is taken; default: 1, or 5 for {', '.join(REPEATED)}"
    parser.add_argument("--reps", type=int, help=reps_help)
    parser.add_argument("--out", type=Path, help="write the single figures there, as JSON")
    against_help = "for instructions: the Python of another checkout"
    parser.add_argument("--against", metavar="PYTHON", help=against_help)
    options = parser.parse_args()
    only = options.names
    end_on_signals()
    reps = options.reps or (5 if set(only) & set(REPEATED) else 1)
    return 0 if run(only, reps=reps, out=options.out, against=options.against) else 1
