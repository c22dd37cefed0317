"""Runs benchmarks in turn, as often as asked, and prints the table."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median

from benchmarks import (
    bus_overflow,
    cluster,
    durability,
    instructions,
    report,
    routing,
    tasks,
    time_to_agent,
)
from benchmarks.coordination import (
    consensus,
    elections,
    gossip,
    overhead,
    thousand_agents,
    verdicts,
)
from benchmarks.processes import require_modules
from benchmarks.realistic import (
    idle_fleet,
    network,
    streams,
    token_limit,
)
from benchmarks.redis_server import BenchmarkServer
from benchmarks.state import (
    claims,
    clocks,
    end_to_end,
    memory,
    memory_quality,
    plans,
    workspace,
)

Step = Callable[[BenchmarkServer], tasks.Figures]
STEPS: dict[str, Step] = {
    "bulk": tasks.enqueue_bulk,
    "idle": idle_fleet.idle,
    "spread": idle_fleet.spread,
    "network": network.network,
    "streams": lambda server: streams.many_streams(server, 1_000),
    "streams-5000": lambda server: streams.many_streams(server, 5_000),
    "token-limit": token_limit.token_limit,
    "answers": streams.answers,
    "cluster": lambda _: cluster.compare_primaries(),
    "durability": lambda _: durability.durability(),
    "gossip": lambda _: gossip.convergence(),
    "gossip-1000": lambda _: gossip.large_fleet(),
    "gossip-false-deaths": lambda _: gossip.false_deaths(),
    "clocks": lambda _: clocks.clocks(),
    "claims": claims.claims,
    "workspace": lambda _: workspace.workspace(),
    "instructions": lambda _: instructions.instructions(),
    "memory": lambda server: memory.memory(server.url),
    "memory-million": lambda server: memory.adds(server.url),
    "memory-postgres": lambda server: memory.with_postgres(server.url),
    "memory-quality": lambda server: memory_quality.memory_quality(server.url),
    "routing": routing.routing,
    "time-to-agent": time_to_agent.time_to_agent,
    "end-to-end": end_to_end.end_to_end,
    "verdicts": verdicts.verdicts,
    "bus-overflow": bus_overflow.overflow,
    "plans": plans.plans,
    "plan-conflicts": plans.conflicts,
    "plan-million": plans.million_edits,
    "elections": lambda _: elections.elections(),
    "consensus": lambda _: consensus.consensus(),
    "overhead": overhead.overhead,
    "thousand-agents": thousand_agents.thousand_agents,
}
REPEATED = ("bulk", "answers", "cluster", "durability", "routing", "time-to-agent", "workspace")
"""These run five times by default. The others take long, or repeat what they measure."""
MODULES = {"workspace": "openai", "memory-postgres": "psycopg"}
"""What a benchmark imports, beyond the packages of the quick tests."""


def run(
    only: Sequence[str], *, reps: int, out: Path | None = None, against: str | None = None
) -> bool:
    """Measures, prints the table, perhaps writes JSON; returns whether every goal was met.

    `against` is the Python of another checkout, for `instructions`.
    """
    require_modules(*(MODULES[name] for name in only if name in MODULES))
    by_name = STEPS | {"instructions": lambda _: instructions.instructions(against)}
    runs: dict[str, list[float]] = {}
    with BenchmarkServer() as server:
        facts = report.describe_conditions(server.version, reps)
        for turn in range(reps):
            for name in only:
                print(f"{turn + 1}/{reps} {name} ...", file=sys.stderr, flush=True)
                for figure, value in by_name[name](server).items():
                    runs.setdefault(figure, []).append(value)
    print(report.as_table(facts, runs))
    if out is not None:
        out.write_text(report.as_json(facts, runs))
    return all(
        report.meets_goal(name, median(values)) is not False for name, values in runs.items()
    )
