"""Measure steps and long runs on coordq, DBOS and Temporal, and print a table of medians.

The engines take turns, each time on a new store in a temporary folder, and run the same workflow.
Above the table, a line for each says what it stores its steps in, and when they reach the disk.

The first run installs the libraries into .cache/peers. DBOS needs the Postgres of
scripts/install/postgres. Temporal needs its program `temporal` on PATH, or micromamba to install
it. An engine that cannot be installed is left out. It needs a quiet machine, and takes about
two minutes for each round.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from benchmarks.comparisons import durable_applications as applications
from benchmarks.comparisons.compare_peers import CACHE, install, print_figures
from benchmarks.processes import ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import describe_machine
from benchmarks.sentinel import free_ports
from benchmarks.state import postgres_server
from chaos.system.process_tree import environment

TEMPORAL_SERVER: Final = "temporalio-cli=1.7.0"
TEMPORAL_PACKAGES: Final = "temporalio==1.38.0 uvloop==0.23.0"
TEMPORAL_SETTINGS: Final = (
    "system.enableActivityEagerExecution=true",
    # By default the server looks for new tasks 20 times a second, so each step would take 50 ms.
    "history.transferProcessorMaxPollRPS=10000",
)
RUNS_AT_ONCE: Final = 50


class RunningStore(NamedTuple):
    """The server in which an engine stores its runs."""

    url: str
    description: str


@contextmanager
def redis_store(appendfsync: str) -> Iterator[RunningStore]:
    """Runs a Redis with an append-only file."""
    with BenchmarkServer("--appendonly", "yes", "--appendfsync", appendfsync) as server:
        yield RunningStore(server.url, f"Redis {server.version} with appendfsync {appendfsync}")


@contextmanager
def postgres_store() -> Iterator[RunningStore]:
    """Runs a Postgres with its default durability. Raises FileNotFoundError if there is none."""
    programs = postgres_server.find_postgres()
    if programs is None:
        raise FileNotFoundError(postgres_server.MISSING)
    with postgres_server.PostgresServer(programs, fsync=True) as server:
        url = server.url.replace("postgres://", "postgresql://")
        version = _version(programs / "postgres")
        yield RunningStore(url, f"{version} on a Unix socket, with fsync and synchronous_commit on")


@contextmanager
def temporal_store() -> Iterator[RunningStore]:
    """Runs Temporal's development server, which can only use SQLite."""
    program = shutil.which("temporal") or _install_temporal()
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    with ProcessGroup() as group:
        command = [program, "server", "start-dev", "--headless", "--ip", "127.0.0.1"]
        command += ["--port", str(port), "--db-filename", str(group.folder / "temporal.db")]
        command += ["--sqlite-pragma", "journal_mode=WAL", "--sqlite-pragma", "synchronous=FULL"]
        for setting in TEMPORAL_SETTINGS:
            command += ["--dynamic-config-value", setting]
        server = group.start("temporal", command)

        def is_ready() -> bool:
            assert server.alive, server.log_tail()
            ask = [program, "operator", "namespace", "describe", "--address", address]
            return subprocess.run(ask, capture_output=True, check=False).returncode == 0

        wait_until(is_ready, "Temporal answers")
        storage = "its development server, on a SQLite file with WAL and synchronous=FULL"
        yield RunningStore(address, ", ".join([_version(program), storage, *TEMPORAL_SETTINGS]))


def _install_temporal() -> str:
    folder = CACHE / TEMPORAL_SERVER.replace("=", "-")
    program = folder / "bin/temporal"
    if not program.exists():
        command = ["micromamba", "create", "-q", "-y", "-p", str(folder), TEMPORAL_SERVER]
        channel = ["--override-channels", "-c", "conda-forge"]
        subprocess.run([*command, *channel], check=True, stdout=sys.stderr)
    return str(program)


def _version(program: str | Path) -> str:
    return subprocess.check_output([program, "--version"], text=True).strip()


class DurableEngine(NamedTuple):
    """An engine for durable runs, and how it is installed and run."""

    title: str
    packages: str
    """Empty for this checkout's environment."""
    store: Callable[[], AbstractContextManager[RunningStore]]
    application: str
    worker: str
    """The arguments of Python that start a worker, or empty if runs stay in the caller."""
    note: str


COORDQ_WORKER: Final = "-m coordq worker app.py --url {url}"
ENGINES: Final = {
    "coordq": DurableEngine(
        "coordq",
        "",
        partial(redis_store, "always"),
        applications.COORDQ,
        COORDQ_WORKER,
        "A worker with default settings. Each step is on disk before the next one begins.",
    ),
    "dbos": DurableEngine(
        "DBOS",
        "dbos==3.9.0",
        postgres_store,
        applications.DBOS,
        "",
        "Sync workflows in threads of the caller, without a queue, and children called directly. "
        "Each step is on disk before the next one begins.",
    ),
    "temporal": DurableEngine(
        "Temporal",
        TEMPORAL_PACKAGES,
        temporal_store,
        applications.TEMPORAL.replace("{execute}", "execute_activity"),
        "app.py worker",
        "One worker process, without the sandbox. Steps and children are eager activities. "
        "Each step is on disk before the next one begins.",
    ),
    "coordq-everysec": DurableEngine(
        "coordq, everysec",
        "",
        partial(redis_store, "everysec"),
        applications.COORDQ,
        COORDQ_WORKER,
        "A loss of power can undo the steps of the last second or two.",
    ),
    "temporal-local": DurableEngine(
        "Temporal, local activities",
        TEMPORAL_PACKAGES,
        temporal_store,
        applications.TEMPORAL.replace("{execute}", "execute_local_activity"),
        "app.py worker",
        "Steps in a row are stored together, so a crash of the worker can repeat many of them.",
    ),
}


def measure(engine: DurableEngine, home: Path, url: str, scale: float) -> dict[str, float]:
    """Takes each figure once."""
    python = str(home / "bin/python")
    with ProcessGroup() as group:
        group.env = {"STORE_URL": url}
        file = group.write("app.py", applications.START + engine.application)
        if engine.worker:
            command = [python, *engine.worker.format(url=url).split()]
            group.start("worker", command, prefix=["env", "-C", str(group.folder)])

        def seconds(steps: int, *, rounds: int = 1, at_once: int = 1, children: int = 0) -> float:
            command = [python, str(file), "measure", *map(str, (rounds, at_once, steps, children))]
            output = subprocess.check_output(command, env=environment(**group.env), timeout=900)
            return float(median(json.loads(output)))

        def scaled(amount: int) -> int:
            return max(1, round(amount * scale))

        short_s = seconds(10, rounds=scaled(10))
        together_s = seconds(10, at_once=RUNS_AT_ONCE)
        steps = scaled(500)
        turns = scaled(50)
        return {
            "a run of 10 steps, ms": short_s * 1000,
            f"{RUNS_AT_ONCE} such runs at once, steps /s": RUNS_AT_ONCE * 10 / together_s,
            f"a run of {steps:,} steps, s": seconds(steps),
            f"a run of {turns} steps and {turns} children of 100 ms, s": seconds(turns, children=1),
        }


def main() -> int:
    """Prints the table, and returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ENGINES, default=list(ENGINES))
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    parser.add_argument("--scale", type=float, default=1.0, help="share of the work; default: 1")
    options = parser.parse_args()
    end_on_signals()
    facts = describe_machine("") | {"rounds": options.rounds}
    del facts["redis"]  # each engine has a line about its store
    homes = {}
    conditions = []
    for engine in (ENGINES[name] for name in options.only):
        try:
            with engine.store() as store:
                homes[engine] = install("pip" if engine.packages else "", engine.packages)
        except (OSError, subprocess.CalledProcessError) as error:
            reason = f"it cannot be installed: {error}"
            print(f"{engine.title} is left out, because {reason}", file=sys.stderr)
            continue
        library = engine.packages.partition(" ")[0] or "this checkout"
        conditions.append(f"{engine.title}: {library}; {store.description}. {engine.note}")
    print(*(f"{key}: {value}" for key, value in facts.items()), "", *conditions, sep="\n")
    rounds = defaultdict(list)
    for engine in [*homes] * options.rounds:
        with engine.store() as store:
            rounds[engine.title].append(measure(engine, homes[engine], store.url, options.scale))
    print_figures(rounds)
    return 0
