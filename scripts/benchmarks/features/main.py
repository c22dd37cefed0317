"""Time every feature of coordq, each beside a peer or a floor, and compare the ratio with a target.

A row shows the CPU time of one operation, which is the sum over the caller, the workers or servers,
and Redis. A floor does the same work with plain commands. Rows with `.wall` in their names are
times on the clock. `reads` is how often Redis read from a socket, which is about the number of
round trips, and `commands` includes those inside scripts. A target leaves room for the noise of a
shared machine, so a miss means that a feature has become slower.

A full run takes about seven minutes, and needs Linux and scripts/install/dev. The first run
installs the peers, FastStream and BullMQ for Python.
"""

from __future__ import annotations

import argparse
import compileall
import traceback
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

import benchmarks
import coordq
from benchmarks.comparisons.compare_peers import CACHE
from benchmarks.features import agents, bus, coordination, interfaces, plans, tasks
from benchmarks.features.testbed import Testbed
from benchmarks.features.timing import Case, RowResult, time_case
from benchmarks.processes import end_on_signals, require_modules
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import describe_machine, format_value

type Group = Callable[[Testbed], Iterator[Case]]

GROUPS: Final[Sequence[Group]] = (
    *(tasks.options, tasks.graphs, tasks.jobs),
    *(bus.streams, bus.listeners, bus.fan_out),
    *(plans.plans, agents.agents),
    *(coordination.memory, coordination.routing, coordination.consensus, coordination.verdicts),
    interfaces.interfaces,
)
"""Each group has its own servers and processes."""
LINE: Final = "{:<42}{:>10}{:>10}{:>8}{:>7}{:<8}{:>10}{:>10}{:>10}{:>9}{:>10}  {}"
HEADER: Final = LINE.format(
    *("row", "coordq", "peer", "ratio", "target", ""),
    *("caller", "worker", "Redis", "reads", "commands", "peer or floor"),
)


def format_time(seconds: float) -> str:
    """Formats a time in the unit that suits it."""
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} us"
    return f"{format_value(seconds * 1000)} ms" if seconds < 1 else f"{seconds:.2f} s"


def format_row(case: Case, timing: RowResult) -> str:
    """Returns the line of the table."""
    ours = timing.ours
    return LINE.format(
        case.name,
        *map(format_time, (ours.cost_s, timing.peer_s)),
        format_value(timing.ratio),
        f"{case.target:g}",
        " MISSED" if timing.ratio > case.target else "",
        *map(format_time, (ours.caller_s, ours.services_s, ours.redis_s)),
        *map(format_value, (ours.reads, ours.commands)),
        case.peer.title,
    )


def run_groups(groups: Sequence[Group], options: argparse.Namespace) -> int:
    """Prints the selected rows and then the misses, and returns the exit code."""
    print(HEADER)
    timed = 0
    misses = []
    for group in groups:
        with Testbed(options.seed, options.scale, options.cache.resolve()) as bed:
            name = group.__name__
            try:
                for case in group(bed):
                    name = case.name
                    if not any(fnmatchcase(name, f"{start}*") for start in options.only):
                        continue
                    timing = time_case(case)
                    timed += 1
                    print(line := format_row(case, timing), flush=True)
                    if timing.ratio > case.target:
                        misses.append(line)
            except Exception:  # noqa: BLE001 - the other groups can still run
                traceback.print_exc()
                misses.append(f"{name} failed, and the rest of its group did not run")
    print(f"\nRows: {timed}. Missed or failed: {len(misses)}.", *misses, sep="\n")
    return int(options.check and (bool(misses) or not timed))


def parse_options(words: Sequence[str] | None = None) -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    only_help = "the rows whose names begin like this, such as bus or 'cli.*/100-'"
    parser.add_argument("--only", nargs="+", default=[""], metavar="START", help=only_help)
    seed_help = "chooses the contents, and moves the sizes by up to a tenth; default: 1"
    parser.add_argument("--seed", type=int, default=1, help=seed_help)
    check_help = "exit with 1 if a row misses its target or fails, or if no row is selected"
    parser.add_argument("--check", action="store_true", help=check_help)
    scale_help = "multiplies the sizes, for a trial; the targets are for the default, 1"
    parser.add_argument("--scale", type=float, default=1.0, help=scale_help)
    cache_help = "where the peers are installed; default: .cache/peers"
    parser.add_argument("--cache", type=Path, default=CACHE, metavar="FOLDER", help=cache_help)
    return parser.parse_args(words)


def main() -> int:
    """Prints the conditions and the table, and returns the exit code."""
    options = parse_options()
    if options.only == [""]:
        require_modules("a2a", "agents", "langchain_openai", "mcp", "pydantic_ai")
    end_on_signals()
    for package in (coordq, benchmarks):  # or each new process might compile them again
        compileall.compile_dir(package.__path__[0], quiet=2)
    with BenchmarkServer() as server:
        facts = describe_machine(server.version) | {"seed": options.seed}
    print(*(f"{key}: {value}" for key, value in facts.items()), "", sep="\n")
    return run_groups(GROUPS, options)
