"""Measure coordq beside ardiq, BullMQ, Dramatiq, Celery and RQ, and print tables of medians.

The queues take turns on Redis, and run the same tasks, which do nothing. The first table is for
workers with default settings, and the second for tuned workers with one process. The settings are
printed above each. A worker's CPU time and memory include all its processes, and need Linux.
With --chart, the figures for default settings are also drawn, which needs scripts/install/dev.

The first run installs the queues into .cache/peers. BullMQ needs `npm`, and the others run on this
Python. A queue that cannot be installed is left out. It takes about five minutes, and needs a quiet
machine.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from statistics import mean, median
from typing import Final

import coordq
from benchmarks.comparisons.peers import PEERS, Peer, WorkerSetup
from benchmarks.processes import BenchmarkProcess, ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer, pss_mb, tree_cpu_seconds
from benchmarks.report import describe_machine, format_value, markdown_table
from chaos.system.process_tree import environment, tree

CACHE: Final = Path(__file__).parents[3] / ".cache" / "peers"
SETUPS: Final = ("defaults", "tuned")
STAMPS: Final = 100
"""So many tasks of a backlog record their time."""
WARM_UP_STAMPS: Final = 20
"""The first fifth of a backlog is not measured: processes start, and Node compiles its code."""


def install(runtime: str, requirements: str) -> Path:
    """Returns the folder of a peer's environment. Raises OSError, CalledProcessError."""
    if not runtime:
        return Path(sys.prefix)
    packages = requirements.split()
    folder = CACHE / re.sub(r"[^\w.]+", "-", packages[0])
    if not (folder / "installed").exists():
        commands = [["npm", "install", "--silent", "--prefix", str(folder), *packages]]
        if runtime != "npm":
            pip = [str(folder / "bin/pip"), "install", "--quiet", *packages]
            commands = [[sys.executable, "-m", "venv", str(folder)], pip]
        for command in commands:
            subprocess.run(command, check=True, stdout=sys.stderr)
        (folder / "installed").touch()
    return folder


def install_peers(names: list[str]) -> dict[str, Path]:
    """Returns the environment of each queue that can be installed."""
    homes = {}
    for name in names:
        try:
            homes[name] = install(PEERS[name].runtime, PEERS[name].packages)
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
        """Has a producer `enqueue` or `run` so many tasks, and returns the seconds of each."""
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
            "drained from a backlog /s": len(later) * stamp_every / (later[-1] - first),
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
    lone_tasks = max(50, backlog // 20)
    with BenchmarkServer() as server, ProcessGroup() as group:
        group.env = {"SETUP": setup_name, "STAMP_EVERY": str(stamp_every)}
        run = PeerRun(peer, home, server, group)
        enqueue_s = mean(run.call("enqueue", backlog)[1:])  # the first call connects
        worker = run.start_worker(setup)
        drained = run.drain(worker, stamp_every)
        before_s = server.snapshot().cpu_s
        round_trip_s = median(run.call("run", lone_tasks))
        redis_s = server.snapshot().cpu_s - before_s
        memory_mb = sum(map(pss_mb, tree(worker.pid)))
        group.kill_all()
    return {
        "enqueued one by one /s": 1 / enqueue_s,
        **drained,
        "lone task, enqueue to result p50, ms": round_trip_s * 1000,
        "Redis CPU per lone task, us": redis_s / lone_tasks * 1e6,
        "worker memory, MB (PSS)": memory_mb,
    }


def medians(results: list[dict[str, float]]) -> dict[str, float]:
    """Returns the median of each figure over the rounds of one system."""
    return {figure: median(result[figure] for result in results) for figure in results[0]}


def print_medians(rounds: dict[str, list[dict[str, float]]]) -> None:
    """Prints a table with a column for each system, from the figures of each of its rounds."""
    rows = defaultdict[str, list[str]](list)
    for results in rounds.values():
        for figure, value in medians(results).items():
            rows[figure].append(format_value(value))
    table = [["figure", *rounds], *([figure, *cells] for figure, cells in rows.items())]
    print("", *markdown_table(table), sep="\n", flush=True)


def parse_options() -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PEERS, default=list(PEERS))
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=SETUPS)
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    parser.add_argument("--scale", type=float, default=1.0, help="share of the tasks; default: 1")
    parser.add_argument("--chart", type=Path, metavar="FILE.svg", help="where to draw the chart")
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
    homes = install_peers(options.only)
    if not homes:
        return 1
    with BenchmarkServer() as server:
        facts = describe_machine(server.version) | {"rounds": options.rounds}
    print(*(f"{key}: {value}" for key, value in facts.items()), sep="\n")
    for setup_name in options.setups:
        print(f"\n## {setup_name.capitalize()}\n")
        for name in homes:
            setup: WorkerSetup = getattr(PEERS[name], setup_name)
            packages = PEERS[name].packages or "this checkout"
            print(f"{name} ({packages}): `{setup.command}`; {setup.note}")
        rounds = defaultdict(list)
        for name in [*homes] * options.rounds:
            rounds[name].append(measure(PEERS[name], homes[name], setup_name, options.scale))
        print_medians(rounds)
        if options.chart and setup_name == "defaults":
            caption = (
                f"coordq {coordq.__version__}. Empty tasks, default settings, "
                f"{os.cpu_count()} cores, medians of {options.rounds} rounds."
            )
            figures = {name: medians(results) for name, results in rounds.items()}
            draw_chart(figures, caption, options.chart)
    return 0
