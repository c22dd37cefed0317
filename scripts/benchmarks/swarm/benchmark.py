"""Measure what an agent costs on coordq and without it, and print a table. It needs Linux.

An agent takes some turns. A turn is a model call and then a tool, each of which returns 1 kB.
The parts are `fleet` (all agents at once on coordq), `bare` (one worker's share of them without
coordq), `kill` (that share moves from a killed worker to a spare one) and `replay` (one long run).

The defaults need a quiet machine, and take about five minutes. The exit code is 1 if a part did
not finish all its agents.
"""

from __future__ import annotations

import argparse
import math
import resource
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from benchmarks.processes import end_on_signals, require_modules
from benchmarks.redis_server import BenchmarkServer, peak_rss_kb, reset_peak_rss
from benchmarks.report import describe_machine, format_value, markdown_table
from benchmarks.swarm.fleet import KINDS, USUAL_KINDS, SwarmFleet
from benchmarks.swarm.scenario import SwarmScenario, mark_interrupted
from benchmarks.tasks import Figures
from chaos.system import process_tree
from coordq.base import clock

AGENTS: Final = "agents"
ENDED: Final = "agents that ended"


@dataclass(frozen=True, slots=True)
class SwarmSetup:
    """The options for one kind of agent."""

    scenario: SwarmScenario
    workers: int
    has_supervisor: bool
    long_turns: int
    timeout_s: float

    @property
    def slots(self) -> int:
        """One worker's share of the agents."""
        return math.ceil(self.scenario.agents / self.workers)

    @contextmanager
    def deploy(self, server: BenchmarkServer, scenario: SwarmScenario) -> Iterator[SwarmFleet]:
        """Yields a fleet that has no workers yet."""
        with SwarmFleet(server, scenario, self.timeout_s) as fleet:
            if self.has_supervisor:
                fleet.processes.supervisor("supervisor", server.url)
            yield fleet


def measure_fleet(server: BenchmarkServer, setup: SwarmSetup) -> Figures:
    """Runs all agents at once. A worker's figures include its parent and its child."""
    agents = setup.scenario.agents
    with setup.deploy(server, setup.scenario) as fleet:
        workers = fleet.add_workers(setup.workers, setup.slots)
        pids = [pid for worker in workers for pid in process_tree.tree(worker.pid)]
        workers_before_kb = sum(map(reset_peak_rss, pids))
        began = clock.monotonic()
        with fleet.measure(agents * setup.scenario.turns) as used:
            fleet.enqueue_agents()
            ended = fleet.wait_for_agents()
        seconds = clock.monotonic() - began
        workers_kb = sum(map(peak_rss_kb, pids)) - workers_before_kb
        return {
            AGENTS: agents,
            ENDED: ended,
            "most agents at once": fleet.events.most_at_once(),
            "time until all had ended, s": seconds,
            "repeated model calls": fleet.events.repeated_calls(),
            "CPU of a turn in Redis, ms": used.redis_cpu_us / 1000,
            "CPU of a turn in the worker, ms": used.worker_cpu_us / 1000,
            "memory of an agent in the worker, kB": workers_kb / agents,
        }


def measure_bare(server: BenchmarkServer, setup: SwarmSetup) -> Figures:
    """Runs one worker's share of the agents without coordq."""
    scenario = replace(setup.scenario, agents=setup.slots)
    with setup.deploy(server, scenario) as fleet:
        cost = fleet.run_without_coordq()
    turns = scenario.agents * scenario.turns
    return {
        "CPU of a turn without coordq, ms": cost.cpu_s * 1000 / turns,
        "memory of an agent without coordq, kB": cost.memory_kb / scenario.agents,
    }


def measure_kill(server: BenchmarkServer, setup: SwarmSetup) -> Figures:
    """Kills a full worker while each of its agents waits for its last model call."""
    agents = setup.slots
    turns = setup.scenario.turns
    scenario = SwarmScenario(setup.scenario.kind, agents, turns, interruption="kill")
    with setup.deploy(server, scenario) as fleet:
        (victim,) = fleet.add_workers(1, agents)
        fleet.enqueue_agents()
        fleet.wait(lambda: len(fleet.events.named("asked")) >= agents * turns, "all agents wait")
        fleet.add_workers(1, agents)
        mark_interrupted(fleet.processes.folder)
        killed_at = clock.monotonic()
        victim.kill()
        if fleet.wait_for_agents() < agents:
            sys.exit("Not all agents have ended after the kill.")
        return {
            "after a kill: until all work again, s": fleet.events.named("asked")[-1].at - killed_at,
            "after a kill: repeated model calls": fleet.events.repeated_calls(),
        }


def measure_replay(server: BenchmarkServer, setup: SwarmSetup) -> Figures:
    """Runs one agent for many turns, with a model that answers at once, and replays it."""
    scenario = SwarmScenario(setup.scenario.kind, 1, setup.long_turns, interruption="error")
    with setup.deploy(server, scenario) as fleet:
        fleet.add_workers(1, 1)
        fleet.enqueue_agents()
        if not fleet.wait_for_agents() or fleet.events.repeated_calls():
            sys.exit("The long run was not replayed.")
        began, ended, _, replayed = fleet.events.named("began", "ended")
        bare = fleet.run_without_coordq()
    title = f"CPU of {scenario.turns:,} turns"
    return {
        f"{title} without coordq, s": bare.cpu_s,
        f"{title} in the worker, s": ended.cpu_s - began.cpu_s,
        # Counted from the end of the first attempt, so that it includes loading the journal.
        f"{title} in a replay, s": replayed.cpu_s - ended.cpu_s,
    }


PARTS: Final[dict[str, Callable[[BenchmarkServer, SwarmSetup], Figures]]] = {
    "fleet": measure_fleet,
    "bare": measure_bare,
    "kill": measure_kill,
    "replay": measure_replay,
}


def print_table(columns: dict[str, Figures]) -> None:
    """Prints a Markdown table with a column for each kind, and similar figures side by side."""
    names = list(next(iter(columns.values())))
    costs = sorted(name for name in names if name.startswith(("CPU of a turn", "memory")))
    others = [name for name in names if name not in costs]
    rows = [["figure", *columns]]
    for name in costs + others:
        values = [figures[name] for figures in columns.values()]
        cells = [f"{one:,}" if isinstance(one, int) else format_value(one) for one in values]
        rows.append([name, *cells])
    print("", *markdown_table(rows), sep="\n")


def parse_options() -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--kinds", nargs="+", choices=KINDS, default=USUAL_KINDS, help="default: all but the last")
    add("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    add("--agents", type=int, help="default: from 50 to 2,000, depending on the kind")
    add("--workers", type=int, default=1, help="they share the agents evenly; default: 1")
    add("--supervisor", action="store_true", help="also run a supervisor")
    add("--turns", type=int, default=3, help="default: 3")
    add("--seconds", type=float, nargs=2, default=[2, 4], help="of a model call; default: 2 to 4")
    add("--long-turns", type=int, default=200, help="of the run that is replayed; default: 200")
    add("--timeout", type=float, default=900, help="seconds to wait for agents; default: 900")
    return parser.parse_args()


def main() -> int:
    """Prints the table, and returns the exit code."""
    options = parse_options()
    for kind in options.kinds:
        require_modules(*KINDS[kind].modules)
    end_on_signals()
    # The provider and the agents without coordq need a connection for each agent.
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    shortest_s, longest_s = options.seconds
    columns: dict[str, Figures] = {}
    with BenchmarkServer() as server:
        facts = describe_machine(server.version)
        facts["workers"] = (
            f"{options.workers}, {'with a' if options.supervisor else 'no'} supervisor"
        )
        facts["turns"] = f"{options.turns}, with model calls of {shortest_s:g} to {longest_s:g} s"
        for kind in options.kinds:
            agents = options.agents or KINDS[kind].agents
            scenario = SwarmScenario(kind, agents, options.turns, shortest_s, longest_s)
            setup = SwarmSetup(
                scenario, options.workers, options.supervisor, options.long_turns, options.timeout
            )
            figures = columns[KINDS[kind].title] = {}
            for part in options.parts:
                print(f"{kind}: {part} ...", file=sys.stderr, flush=True)
                for name, value in PARTS[part](server, setup).items():
                    # If a later part fails, this figure is not lost.
                    print(f"  {name}: {value:g}", file=sys.stderr)
                    figures[name] = value
    print(*(f"{key}: {value}" for key, value in facts.items()), sep="\n")
    print_table(columns)
    return int(any(figures.get(ENDED) != figures.get(AGENTS) for figures in columns.values()))
