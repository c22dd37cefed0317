"""Measure coordq beside ardiq, BullMQ, Dramatiq, Celery and RQ, and print tables of the results.

The queues take turns in each round, and run the same tasks, which do nothing. The first tables are
for workers with default settings, and the next for tuned workers with one process. The last has
coordq's ratios to the best peer. A worker's CPU time and memory include all its processes, and need
Linux. With --chart, the figures for default settings are also drawn, which needs
scripts/install/dev.

The first run installs the queues. BullMQ needs `npm`, and all others run on this Python. A queue
that cannot be installed is left out. A run takes about seven minutes, and needs a quiet machine.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import mean, median
from typing import Final, NamedTuple

from benchmarks.comparisons.peers import COORDQ_ASYNC, COORDQ_DEF, PEERS, Peer, WorkerSetup
from benchmarks.processes import BenchmarkProcess, ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer, pss_mb, tree_cpu_seconds
from benchmarks.report import describe_machine, format_value, markdown_table
from chaos.system.process_tree import environment, tree

CACHE: Final = Path(__file__).parents[3] / ".cache" / "peers"
SETUPS: Final = ("defaults", "tuned")
STAMPS: Final = 100
"""The number of tasks in a backlog that record their time."""
WARM_UP_STAMPS: Final = 20
"""The first fifth of a backlog is not measured: processes start, and Node compiles its code."""
CALLS_S: Final = 1.0
"""How long enqueues and lone tasks are timed."""
ENQUEUED: Final = "enqueued one by one /s"
DRAINED: Final = "drained from a backlog /s"
LONE: Final = "lone task, enqueue to result p50, ms"

type Rounds = dict[str, list[dict[str, float]]]
"""The figures of each round, by the name of the queue."""


class Ratio(NamedTuple):
    """A figure of coordq that is compared with the best peer's."""

    title: str
    setup: str
    queue: str
    figure: str


RATIOS: Final = (
    Ratio("Drain, default settings", "defaults", COORDQ_DEF, DRAINED),
    Ratio("Drain, tuned", "tuned", COORDQ_ASYNC, DRAINED),
    Ratio("Time of a lone `async def` task", "defaults", COORDQ_ASYNC, LONE),
    Ratio("Time of a lone `async def` task, tuned", "tuned", COORDQ_ASYNC, LONE),
    Ratio("Time of a lone `def` task", "defaults", COORDQ_DEF, LONE),
    Ratio("Enqueue, one by one", "defaults", COORDQ_DEF, ENQUEUED),
)


def install(runtime: str, requirements: str, cache: Path = CACHE) -> Path:
    """Returns the folder of a peer's environment. Raises OSError, CalledProcessError."""
    if not runtime:
        return Path(sys.prefix)
    packages = requirements.split()
    # An environment is reused only with the same packages and the same build of Python.
    digest = hashlib.sha256(f"{requirements} {sys.base_prefix} {sys.version}".encode()).hexdigest()
    folder = cache / re.sub(r"[^\w.]+", "-", f"{packages[0]}-{digest[:8]}")
    if not (folder / "installed").exists():
        commands = [["npm", "install", "--silent", "--prefix", str(folder), *packages]]
        if runtime != "npm":
            pip = [str(folder / "bin/pip"), "install", "--quiet", *packages]
            commands = [[sys.executable, "-m", "venv", str(folder)], pip]
        for command in commands:
            subprocess.run(command, check=True, stdout=sys.stderr)
        (folder / "installed").touch()
    return folder


def install_peers(names: list[str], cache: Path) -> dict[str, Path]:
    """Returns the environment of each queue that can be installed."""
    homes = {}
    for name in names:
        try:
            homes[name] = install(PEERS[name].runtime, PEERS[name].packages, cache)
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"{name} is left out, because it cannot be installed: {error}", file=sys.stderr)
    return homes


class PeerRun:
    """The application of one queue, in the folder of a process group."""

    def __init__(
        self, peer: Peer, home: Path, server: BenchmarkServer, group: ProcessGroup
    ) -> None:
        self._server = server
        self._group = group
        self._stamps = group.write("stamps", "")
        is_node = peer.runtime == "npm"
        file = group.write("app.cjs" if is_node else "app.py", peer.application)
        self._program = ["node" if is_node else str(home / "bin/python"), str(file)]
        group.env |= {
            "REDIS_URL": server.url,
            "COORDQ_URL": server.url,
            "STAMPS": str(self._stamps),
            "PATH": os.pathsep.join([str(home / "bin"), *os.get_exec_path()]),
            "NODE_PATH": str(home / "node_modules"),
        }

    def call(self, mode: str, amount: int) -> list[float]:
        """Has a producer `enqueue` or `run` tasks, and returns the seconds of each timed call."""
        command = [*self._program, mode, str(amount)]
        output = subprocess.check_output(command, env=environment(**self._group.env))
        return list(json.loads(output))

    def start_worker(self, setup: WorkerSetup) -> BenchmarkProcess:
        """Starts a worker, which logs to a file."""
        command = setup.command.format(url=self._server.url).split()
        return self._group.start("worker", command, prefix=["env", "-C", str(self._group.folder)])

    def drain(self, worker: BenchmarkProcess, stamp_every: int) -> dict[str, float]:
        """Measures the worker from the end of its warm-up until it has run the backlog."""
        self._wait_for_stamps(worker, WARM_UP_STAMPS)
        worker_before_s = tree_cpu_seconds(worker.pid)
        redis_before_s = self._server.snapshot().cpu_s
        stamps_left = max(1, STAMPS - len(self._read_stamps()))
        self._wait_for_stamps(worker, STAMPS)
        worker_s = tree_cpu_seconds(worker.pid) - worker_before_s
        redis_s = self._server.snapshot().cpu_s - redis_before_s
        tasks = stamps_left * stamp_every
        first, *later = self._read_stamps()[WARM_UP_STAMPS:]
        return {
            DRAINED: len(later) * stamp_every / (later[-1] - first),
            "timed part of the drain, s": later[-1] - first,
            "worker CPU per drained task, us": worker_s / tasks * 1e6,
            "Redis CPU per drained task, us": redis_s / tasks * 1e6,
        }

    def _read_stamps(self) -> list[float]:
        return sorted(map(float, self._stamps.read_text().split()))

    def _wait_for_stamps(self, worker: BenchmarkProcess, amount: int) -> None:
        def has_enough() -> bool:
            assert worker.alive, worker.log_tail()
            return len(self._read_stamps()) >= amount

        wait_until(has_enough, f"the worker has run {amount} % of the backlog")


def measure(peer: Peer, home: Path, setup_name: str, scale: float) -> dict[str, float]:
    """Takes each figure once, on a new Redis."""
    setup: WorkerSetup = getattr(peer, setup_name)
    stamp_every = max(1, round(setup.backlog * scale / STAMPS))
    backlog = stamp_every * STAMPS
    with BenchmarkServer() as server, ProcessGroup() as group:
        group.env = {"SETUP": setup_name, "STAMP_EVERY": str(stamp_every), "SECONDS": str(CALLS_S)}
        run = PeerRun(peer, home, server, group)
        enqueue_s = mean(run.call("enqueue", backlog)[1:])  # the first call connects
        worker = run.start_worker(setup)
        drained = run.drain(worker, stamp_every)
        before_s = server.snapshot().cpu_s
        round_trips_s = run.call("run", backlog)
        redis_s = server.snapshot().cpu_s - before_s
        memory_mb = sum(map(pss_mb, tree(worker.pid)))
        group.kill_all()
    return {
        ENQUEUED: 1 / enqueue_s,
        **drained,
        LONE: median(round_trips_s) * 1000,
        "Redis CPU per lone task, us": redis_s / len(round_trips_s) * 1e6,
        "worker memory, MB (PSS)": memory_mb,
    }


def medians(results: list[dict[str, float]]) -> dict[str, float]:
    """Returns the median of each figure over the rounds of one system."""
    return {figure: median(result[figure] for result in results) for figure in results[0]}


def format_median(values: Sequence[float]) -> str:
    """Formats the median of a figure's rounds."""
    return format_value(median(values))


def format_range(values: Sequence[float]) -> str:
    """Formats the lowest and the highest of a figure's rounds."""
    return f"{format_value(min(values))} to {format_value(max(values))}"


def print_figures(rounds: Rounds, cell: Callable[[Sequence[float]], str] = format_median) -> None:
    """Prints a table with a column for each system. `cell` sums up the rounds of one figure."""
    rows = defaultdict[str, list[str]](list)
    for results in rounds.values():
        for figure in results[0]:
            rows[figure].append(cell([result[figure] for result in results]))
    table = [["figure", *rounds], *([figure, *cells] for figure, cells in rows.items())]
    print("", *markdown_table(table), sep="\n", flush=True)


def ratio_rows(by_setup: dict[str, Rounds]) -> list[list[str]]:
    """Compares coordq's medians with the best peer's, as far as both were measured."""
    rows = []
    for ratio in RATIOS:
        values = {
            name: [result[ratio.figure] for result in results]
            for name, results in by_setup.get(ratio.setup, {}).items()
        }
        peers = {name: median(values[name]) for name in values if PEERS[name].packages}
        if ratio.queue not in values or not peers:
            continue
        better, choose = ("lower", min) if ratio.figure == LONE else ("higher", max)
        best = choose(peers, key=peers.__getitem__)
        ours = values[ratio.queue]
        each_round = [own / other for own, other in zip(ours, values[best], strict=True)]
        of_medians = format_value(median(ours) / peers[best])
        rows.append([ratio.title, of_medians, format_range(each_round), best, better])
    return rows


def compare(homes: dict[str, Path], setup_name: str, options: argparse.Namespace) -> Rounds:
    """Measures the queues that have this setup, and prints their settings and their figures."""
    print(f"\n## {setup_name.capitalize()}\n")
    rounds: Rounds = {}
    for name in homes:
        if setup := getattr(PEERS[name], setup_name):
            packages = PEERS[name].packages or "this checkout"
            print(f"{name} ({packages}): `{setup.command}`; {setup.note}", flush=True)
            rounds[name] = []
    order = list(rounds)
    for _ in range(options.rounds):
        for name in order:
            rounds[name].append(measure(PEERS[name], homes[name], setup_name, options.scale))
        order.reverse()  # so that a machine that speeds up or slows down favours no queue
    print("\nMedians:")
    print_figures(rounds)
    print("\nRanges of the rounds:")
    print_figures(rounds, format_range)
    return rounds


def parse_options() -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    queues = list(dict.fromkeys(name.split()[0] for name in PEERS))
    parser.add_argument("--only", nargs="+", choices=queues, default=queues)
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=SETUPS)
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    parser.add_argument("--scale", type=float, default=1.0, help="share of the tasks; default: 1")
    parser.add_argument("--chart", type=Path, metavar="FILE.svg", help="where to draw the chart")
    cache_help = "where the peers are installed; default: .cache/peers"
    parser.add_argument("--cache", type=Path, default=CACHE, metavar="FOLDER", help=cache_help)
    options = parser.parse_args()
    if options.chart and "defaults" not in options.setups:
        parser.error("--chart shows the default settings, so --setups must include defaults")
    if options.chart and not options.chart.parent.is_dir():
        parser.error(f"--chart: there is no folder {options.chart.parent}")
    return options


def main() -> int:
    """Prints the tables, and returns the exit code."""
    options = parse_options()
    if options.chart:  # only the chart needs matplotlib; if that is missing, nothing is measured
        from benchmarks.comparisons.peers_chart import draw_chart
    end_on_signals()
    names = [name for name in PEERS if name.split()[0] in options.only]
    homes = install_peers(names, options.cache.resolve())
    if not homes:
        return 1
    with BenchmarkServer() as server:
        facts = describe_machine(server.version) | {"rounds": options.rounds}
    print(*(f"{key}: {value}" for key, value in facts.items()), sep="\n")
    by_setup = {name: compare(homes, name, options) for name in options.setups}
    if rows := ratio_rows(by_setup):
        header = ["figure", "ratio of the medians", "range of the rounds", "best peer", "better is"]
        print("\n## Ratios to the best peer\n", *markdown_table([header, *rows]), sep="\n")
    if options.chart:
        caption = (
            "Empty tasks, default settings, "
            f"{os.cpu_count()} cores, medians of {options.rounds} rounds."
        )
        figures = {name: medians(results) for name, results in by_setup["defaults"].items()}
        draw_chart(figures, caption, options.chart)
    return 0
