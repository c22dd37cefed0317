"""Measure coordq beside ardiq, BullMQ, Celery and RQ on one Redis, and print a table of medians.

The queues take turns, and run the same task, which does nothing. The first run installs them into
.cache/peers. ardiq needs `python3.12` on PATH, and BullMQ needs `npm`; a queue that cannot be
installed is left out. It takes about five minutes, and needs a quiet machine.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from statistics import mean, median
from typing import Final

from benchmarks.comparisons.peers import PEERS, Peer
from benchmarks.processes import ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import describe_machine, format_value, markdown_table
from chaos.system.process_tree import environment

CACHE: Final = Path(__file__).parents[3] / ".cache" / "peers"
ROUND_TRIPS: Final = 1000
STAMP_EVERY: Final = 100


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
            commands = [[runtime, "-m", "venv", str(folder)], pip]
        for command in commands:
            subprocess.run(command, check=True, stdout=sys.stderr)
        (folder / "installed").touch()
    return folder


class PeerRun:
    """The application of one queue, in the folder of a process group."""

    def __init__(self, peer: Peer, home: Path, url: str, group: ProcessGroup) -> None:
        self._peer = peer
        self._url = url
        self._group = group
        self._stamps = group.write("stamps", "")
        is_node = peer.runtime == "npm"
        file = group.write("app.cjs" if is_node else "app.py", peer.application)
        self._program = ["node" if is_node else str(home / "bin/python"), str(file)]
        self._bin = "" if is_node else f"{home}/bin/"
        group.env = {
            "REDIS_URL": url,
            "STAMPS": str(self._stamps),
            "NODE_PATH": str(home / "node_modules"),
        }

    def call(self, function: str, amount: int) -> list[float]:
        """Calls `enqueue` or `run` so many times, and returns the seconds of each call."""
        command = [*self._program, function, str(amount)]
        output = subprocess.check_output(command, env=environment(**self._group.env))
        return list(json.loads(output))

    def drain(self, workers: int, amount: int) -> float:
        """Starts workers, and returns the tasks a second from when the last one has begun."""
        self._stamps.write_text("")
        command = (self._bin + self._peer.worker.format(url=self._url)).split()
        prefix = ["env", "-C", str(self._group.folder), "PYTHONPATH=."]
        started = [
            self._group.start(f"{index}", command, prefix=prefix) for index in range(workers)
        ]

        def is_drained() -> bool:
            for worker in started:
                assert worker.alive, worker.log_tail()
            return self._stamps.read_text().count("\n") >= amount // STAMP_EVERY

        wait_until(is_drained, f"{self._peer.worker} has run all tasks")
        rows = [line.split() for line in self._stamps.read_text().splitlines()]
        stamps = sorted((float(moment), pid) for moment, pid in rows)
        began = max({pid: moment for moment, pid in reversed(stamps[:-1])}.values())
        return STAMP_EVERY * sum(moment > began for moment, _ in stamps) / (stamps[-1][0] - began)


def measure(peer: Peer, home: Path, server: BenchmarkServer, scale: float) -> dict[str, float]:
    """Takes each figure once."""
    amount = max(10, round(peer.backlog * scale / STAMP_EVERY)) * STAMP_EVERY
    with ProcessGroup() as group:
        run = PeerRun(peer, home, server.url, group)
        server.flush()
        enqueue_s = mean(run.call("enqueue", amount)[1:])  # the first call connects
        before_s = server.snapshot().cpu_s
        one_worker = run.drain(1, amount)
        cpu_s = server.snapshot().cpu_s - before_s
        round_trip_s = median(run.call("run", max(10, round(ROUND_TRIPS * scale))))
        group.kill_all()
        server.flush()
        run.call("enqueue", amount)
        two_workers = run.drain(2, amount)
        group.kill_all()
    return {
        "enqueued one by one /s": 1 / enqueue_s,
        "drained by 1 process /s": one_worker,
        "drained by 2 processes /s": two_workers,
        "Redis CPU per drained task, us": cpu_s / amount * 1e6,
        "enqueue to result p50, ms": round_trip_s * 1000,
    }


def main() -> int:
    """Prints the table, and returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PEERS, default=list(PEERS))
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    parser.add_argument("--scale", type=float, default=1.0, help="share of the tasks; default: 1")
    options = parser.parse_args()
    end_on_signals()
    homes = {}
    for name in options.only:
        try:
            homes[name] = install(PEERS[name].runtime, PEERS[name].packages)
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"{name} is left out, because it cannot be installed: {error}", file=sys.stderr)
    figures = defaultdict[str, dict[str, list[float]]](lambda: defaultdict(list))
    with BenchmarkServer() as server:
        facts = describe_machine(server.version) | {"rounds": options.rounds}
        for name in [*homes] * options.rounds:
            for figure, value in measure(PEERS[name], homes[name], server, options.scale).items():
                figures[figure][name].append(value)
    rows = [
        [figure, *(format_value(median(values)) for values in by_peer.values())]
        for figure, by_peer in figures.items()
    ]
    print(*(f"{key}: {value}" for key, value in facts.items()), "", sep="\n")
    print(*markdown_table([["figure", *homes], *rows]), sep="\n")
    return 0
