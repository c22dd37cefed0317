"""Measure what coordq costs and how fast it is, beside the raw limits of the same Redis.

Every figure is taken --reps times, interleaved with probes of the raw limits, and printed as median
(minimum-maximum). Only ratios inside one run can be compared with other machines: shared machines
drift by a factor of two between minutes. The exit code is 1 when a goal was missed.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.processes import end_on_signals
from benchmarks.run import LONG, ONCE, STEPS, run


def main() -> int:
    """Measures what the options name; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    names_help = f"some of {', '.join(STEPS)}; default: all but {', '.join(LONG)}"
    parser.add_argument("names", nargs="*", metavar="NAME", help=names_help)
    reps_help = f"how often each figure is taken; default: 5, or 1 for {', '.join(ONCE)}"
    parser.add_argument("--reps", type=int, help=reps_help)
    parser.add_argument("--out", type=Path, help="write the single figures there, as JSON")
    against_help = "for startup, worker-cpu and instructions: the Python of another checkout"
    parser.add_argument("--against", metavar="PYTHON", help=against_help)
    options = parser.parse_args()
    only = options.names
    if unknown := [name for name in only if name not in STEPS]:
        parser.error(f"there is no benchmark {unknown[0]!r}; there are: {', '.join(STEPS)}")
    end_on_signals()
    reps = options.reps or (1 if only and set(only) <= set(ONCE) else 5)
    return 0 if run(only, reps=reps, out=options.out, against=options.against) else 1
