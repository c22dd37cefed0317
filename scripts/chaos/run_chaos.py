"""Break a fleet on purpose while it works, and check from its records that nothing was lost.

Starts a Redis of its own, workers, supervisors and producers, injects faults, and compares what the
fleet recorded with what coordq guarantees. The exit code is 1 when a guarantee was broken; then the
evidence is printed, and where the journals are.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from chaos.run import new_seed, run_chaos
from chaos.settings import DURABILITY, ENGINES, ChaosSettings
from coordq.base.durations import parse_duration
from coordq.errors import CoordqError, InvalidOption

INTERRUPTED = 130


def seconds(text: str) -> float:
    """Converts "90", "250ms" or "5m" to seconds."""
    seconds = parse_duration(text)
    if seconds is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration: use 90, 250ms or 5m.")
    return seconds


def names(text: str) -> tuple[str, ...]:
    """Splits "a,b" at the commas."""
    return tuple(name.strip() for name in text.split(",") if name.strip())


def durations(text: str) -> tuple[float, ...]:
    """Converts "5,1m" to seconds."""
    return tuple(map(seconds, names(text)))


def make_parser() -> argparse.ArgumentParser:
    """The options; `dest` is the name of the field of ChaosSettings."""
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--tasks", type=int, default=5_000, help="how many; %(default)s")
    add("--flows", type=float, default=0.1, help="share of more tasks in flows, 0 to 0.9")
    add("--messages", type=float, default=0.2, help="messages and turns for each task, 0 to 10")
    add("--no-state", dest="state", action="store_false", help="no shared plan and no memory")
    add("--no-teams", dest="teams", action="store_false", help="no jobs of several agents")
    add("--backlogs", action="store_true", help="waves of short tasks, which workers prefetch")
    add("--faults", type=int, default=40, help="how many; %(default)s")
    add("--failovers", type=int, default=0, help="so many more faults that are failovers")
    add("--pauses", dest="pauses_s", type=durations, default="5", help="long ones of Redis: 5,90")
    add("--seed", type=int, help="the same seed plans the same faults; random by default")
    add("--engine", choices=ENGINES, default="single", help="how Redis runs; %(default)s")
    add("--consensus", action="store_true", help="three voters elect the leader, and fail too")
    add("--durability", choices=DURABILITY, default="default", help="off excuses lost writes")
    add("--shards", type=int, default=2, help="how many; %(default)s")
    add("--workers", type=int, default=3, help="how many; %(default)s")
    add("--supervisors", type=int, default=2, help="how many; %(default)s")
    add("--duration", dest="duration_s", type=seconds, default=0.0, help="long enough by default")
    add("--lease", dest="lease_s", type=seconds, default=2.0, help="of a worker's claims; 2s")
    add("--only", type=names, default=(), metavar="KIND,KIND", help="kinds of faults; all")
    add("--bug", default="", metavar="NAME", help="a bug that must be found")
    add("--folder", type=Path, help="for the journals; must be new or empty")
    add("--keep", action="store_true", help="keep the journals also when nothing was broken")
    add("--json", action="store_true", help="print the report as JSON")
    return parser


def main(words: Sequence[str] | None = None) -> int:
    """Runs chaos with these options and prints the report; returns the exit code."""
    parser = make_parser()
    options = vars(parser.parse_args(words))
    as_json = options.pop("json")
    if options["seed"] is None:
        options["seed"] = new_seed()

    def say(text: str) -> None:
        if not as_json:
            print(text, file=sys.stderr, flush=True)

    try:
        report = run_chaos(ChaosSettings(**options), say=say)
    except InvalidOption as error:
        parser.error(str(error))
    except CoordqError as error:
        print(f"{parser.prog}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return INTERRUPTED
    print(json.dumps(report.to_json(), indent=2) if as_json else "\n".join(report.lines()))
    return 1 if report.violations else 0
