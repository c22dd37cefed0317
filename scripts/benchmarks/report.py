"""The table of a benchmark: each figure as median (minimum-maximum), with its goal."""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from statistics import median
from typing import Any

from benchmarks.redis_server import machine
from coordq import __version__
from coordq.base import clock

GOALS: Mapping[str, tuple[str, float]] = {
    "bulk /s": (">=", 50_000),
    "bytes per queued task": ("<=", 300),
    "Redis CPU per bulk-enqueued task, us": ("<=", 15),
    "idle worker, Redis commands /s": ("<=", 5),
    "idle worker, % of a core": ("<=", 1),
    "worker child, MB (PSS)": ("<=", 50),
    "2 idle workers and a supervisor, requests /s": ("<=", 8),
    "4 tasks, 4 idle workers: most on one": ("<=", 1),
    "round trips of the first delay": ("<=", 4),
    "round trips of a later delay": ("<=", 1.5),
    "connections of a worker with 16 streams": ("<=", 8),
    "20 ms away: answer of 150 tokens /s, time : the model's": ("<=", 1.1),
    "5,000 streams: time from the enqueue : the model's, p50": ("<=", 1.5),
    "5,000 streams: script calls per chunk": ("<=", 0.3),
    "memory top five, by words - plain, points": (">=", 0.1),
    "memory top five, with the embedder - plain, points": (">=", 0.1),
    "end to end: claim, assign, notify, remember, p95, ms": ("<=", 50),
    "durability: enqueue, on : off": ("<=", 2),
    "durability: drain, on : off": ("<=", 2),
    "durability: step, on : off": ("<=", 2),
    "durability: round trip, on : off": ("<=", 2),
    "workspace: tool that changes one file : bare walk": ("<=", 3),
    "workspace: tool that changes nothing : bare walk": ("<=", 3),
    "workspace: model call, with : without": ("<=", 1.3),
    "bus: overflow, lost of what was published": ("<=", 0),
    "bus: overflow, Redis memory : bound": ("<=", 1),
    "bus: overflow, critical p99, ms": ("<=", 100),
    **{
        f"elections, etcd, {figure}": ("<=", goal)
        for figure, goal in {
            "healthy: lease end to next epoch, p50, ms": 150,
            "healthy: lease end to next epoch, max, ms": 500,
            "healthy: fault to next epoch, max, ms": 1_500,  # the lease, and half a second
            "a voter fails too: fault to next epoch less that pause, max, ms": 1_500,
            "overlapping epochs": 0,
        }.items()
    },
    "consensus, etcd: single commit, p50, ms": ("<=", 5),
    "consensus, etcd: log entries /s": (">=", 5_000),
    "consensus, etcd: lost writes": ("<=", 0),
    "1,000 agents, task: done by": (">=", 1000),
    "1,000 agents, ping: answered by": (">=", 1000),
    "1,000 agents, broadcast: heard once by": (">=", 1000),
    "verdicts, n=4, equal, 16 at once /s": (">=", 50),
    "verdicts, n=4, judge, 16 at once /s": (">=", 50),
    "verdicts, n=4: primary's time-out to decision, p50, ms": ("<=", 375),
    **{
        f"verdicts, n=31, 10 {fault}, {form}, 4 at once /s": (">=", 1)
        for fault in ("lying", "silent")
        for form in ("equal", "judge")
    },
    "plans: edit until another process has it, p95, ms": ("<=", 50),
    "plans, 64 replicas, 600 edits at once: last edit to one state, s": ("<=", 1),
    "plans, 64 replicas, 600 edits at once: hashes": ("<=", 1),
    **{
        f"plans, {items} items: one-field edit, {unit}": ("<=", goal)
        for items in ("100", "10,000")
        for unit, goal in {"bytes": 200, "% of the full state": 10}.items()
    },
    **{
        f"plans, 1,000,000 edits: {part}, peak, second : first half": ("<=", 1.2)
        for part in ("stream", "snapshot", "stored conflicts", "process")
    },
    "plans, 30,000 edits: stored conflicts, peak, MB": ("<=", 1),
    "plans, 1,000,000 edits: stored conflicts, peak, MB": ("<=", 1),
    "conflicts: second write until stored, p50, ms": ("<=", 10),
    "conflicts: second write until stored, p95, ms": ("<=", 50),
    "conflicts: second write until stored, p99, ms": ("<=", 100),
    **{f"memory, {size:,} entries: add, p50, ms": ("<=", 5) for size in (10**3, 10**5, 10**6)},
    "memory: add, p50, largest : smallest": ("<=", 1.5),
    **{
        f"memory, {tier}: search by {kind}, p95, ms": ("<=", goal)
        for kind in ("words", "words and vectors")
        for tier, goal in {
            "1,000 hot": 10,
            "10,000 warm": 20,
            "100,000 cold in SQLite": 100,
            "100,000 cold in Postgres": 100,
        }.items()
    },
    "memory, 20 processes add 1,000 facts: duplicates": ("<=", 0),
    "memory, 20 processes add 1,000 facts: adds miscounted": ("<=", 0),
    "topology of 1,000, mesh: can_send, us": ("<=", 5),
    "topology of 1,000, groups: can_send, us": ("<=", 5),
    "gossip, 300 members: all know metadata, max, s": ("<=", 1),
    "gossip, 1,000 members: all know a death, max, s": ("<=", 10),
    "gossip, 1,000 members, 600 s at full load: false deaths": ("<=", 0),
    "gossip, 1,000 members, 600 s at full load: gaps in the count": ("<=", 0),
    **{f"clocks, {n} publishers: bytes per publisher": ("<=", 200) for n in (2, 10, 100)},
    **{f"clocks, {n} publishers: read and merge, p50, ms": ("<=", 10) for n in (2, 10, 100)},
    "claims, 10 agents, 500 tasks, by version, each in a random order: lost, %": ("<=", 5),
    **{
        f"claims, {n} agents, 500 tasks, by role, without versions (recommended): lost, %": (
            "<=",
            0,
        )
        for n in (10, 100)
    },
    **{
        f"routing, {name}: {figure}": goal
        for name in ("lexical", "semantic")
        for figure, goal in {
            "decision, not cached, p50, ms": ("<=", 2.0),
            "decision, same text, p50, ms": ("<=", 0.1),
            "decision, similar text, p50, ms": ("<=", 0.1),
            "held out: hits at 0.85, %": (">=", 60.0),
            "held out: hits at 0.85 of other wordings alone, %": (">=", 60.0),
        }.items()
    },
    "routing, semantic: held out: right of all, %": (">=", 80.0),
    # A model has to read each new text, also a similar one.
    "routing, semantic: decision, not cached, p50, ms": ("<=", 200.0),
    "routing, semantic: decision, similar text, p50, ms": ("<=", 200.0),
    "time to agent, semantic, 200 ms to decline: routing : chance": ("<=", 0.1),
    "time to agent, semantic, 200 ms to decline: routing : turns": ("<=", 0.1),
}


@dataclass(frozen=True, slots=True)
class Figure:
    """A measured number, and the most it may be."""

    name: str
    value: float
    goal: float | None = None

    @property
    def meets_goal(self) -> bool | None:
        """Whether the value reaches the goal; None without a goal."""
        return None if self.goal is None else self.value <= self.goal


def print_verdicts(figures: Sequence[Figure]) -> bool:
    """Prints the figures of a drill. Returns whether all have reached their goals."""
    for figure in figures:
        verdict = {None: "", True: "ok", False: "FAILED"}[figure.meets_goal]
        print(f"{figure.name:<46} {figure.value:>5} {verdict}".rstrip())
    return all(figure.meets_goal is not False for figure in figures)


def format_value(value: float) -> str:
    """Formats a figure with its significant digits."""
    if value >= 1000:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def meets_goal(name: str, value: float) -> bool | None:
    """Whether a figure reaches its goal; None without a goal."""
    if name not in GOALS:
        return None
    sign, goal = GOALS[name]
    return value >= goal if sign == ">=" else value <= goal


def describe_machine(redis_version: str) -> dict[str, Any]:
    """Where and when figures are taken, and how busy the machine was before."""
    return {
        "date": datetime.fromtimestamp(clock.now_ms() / 1000, UTC).strftime("%Y-%m-%d %H:%M UTC"),
        "coordq": __version__,
        "python": platform.python_version(),
        "redis": f"{redis_version}, loopback, no persistence",
        **machine(),
        "load before": " ".join(f"{load:.1f}" for load in os.getloadavg()),
    }


def describe_conditions(redis_version: str, reps: int) -> dict[str, Any]:
    """How the figures of `run.py measure` are taken."""
    return {
        **describe_machine(redis_version),
        "repetitions": reps,
        "empty tasks": "100 B payload, acknowledged late, fenced, results kept, events on",
    }


def as_json(facts: dict[str, Any], runs: Mapping[str, Sequence[float]]) -> str:
    """All single figures as JSON."""
    return json.dumps({"conditions": facts, "figures": runs}, indent=2)


def as_table(facts: dict[str, Any], runs: Mapping[str, Sequence[float]]) -> str:
    """The table as Markdown, which is readable in a terminal too."""
    rows = [("figure", "median", "min", "max", "goal", "")]
    for name, values in runs.items():
        middle = median(values)
        goal = "{} {:g}".format(*GOALS[name]) if name in GOALS else ""
        status = {True: "ok", False: "MISSED", None: ""}[meets_goal(name, middle)]
        rows.append(
            (
                name,
                format_value(middle),
                format_value(min(values)),
                format_value(max(values)),
                goal,
                status,
            )
        )
    return "\n".join(
        [*(f"{key}: {value}" for key, value in facts.items()), "", *markdown_table(rows)]
    )


def as_goal_table(facts: dict[str, Any], figures: Sequence[Figure]) -> str:
    """The table of figures that were measured once, with their goals, as Markdown."""
    rows = [("figure", "value", "goal", "")]
    for figure in figures:
        status = {True: "ok", False: "MISSED", None: ""}[figure.meets_goal]
        goal = f"<= {figure.goal:g}" if figure.goal is not None else ""
        rows.append((figure.name, format_value(figure.value), goal, status))
    return "\n".join(
        [*(f"{key}: {value}" for key, value in facts.items()), "", *markdown_table(rows)]
    )


def markdown_table(rows: Sequence[Sequence[str]]) -> list[str]:
    """The lines of a table with aligned columns; the first row is the header."""
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    lines = []
    for number, row in enumerate(rows):
        cells = [
            cell.ljust(width) if column == 0 else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append(f"| {' | '.join(cells)} |")
        if number == 0:
            lines.append(f"|{'|'.join('-' * (width + 2) for width in widths)}|")
    return lines
