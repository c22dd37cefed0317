"""Forecasts when a flow will end, with its critical path and its bottlenecks.

Durations come from tasks of the same name in earlier flows (the Redis hash `task-durations`), or
from the caller. The forecast assumes that every task starts as soon as it can, so a busy fleet will
finish later. It also assumes that conditions hold and that nothing else fails: fallbacks and tasks
that run after a failure are left out until a failure happens.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.json_fields import JSONFields
from coordq.work.flows.render.graph import Graph, RenderEdge, RenderNode
from coordq.work.tasks.options.builtin_names import APPROVAL, SIGNAL

ENDED: Final = frozenset({"succeeded", "failed", "cancelled", "skipped", "gone"})
UNSTARTED: Final = frozenset({"", "waiting"})
BOTTLENECKS_MAX: Final = 5
"""The maximum number of bottlenecks in a forecast."""


@dataclass(frozen=True, slots=True)
class Timing(JSONFields):
    """When a task that has not ended is expected to run."""

    key: str
    name: str
    duration_ms: float
    """The task's expected run time. For a running task, the time that remains."""
    start_ms: float
    """The earliest start, in milliseconds since 1970."""
    finish_ms: float

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON, with times rounded to milliseconds."""
        return _rounded(JSONFields.to_json(self))


@dataclass(frozen=True, slots=True)
class Bottleneck(JSONFields):
    """A task name that accounts for much of the time on the critical path."""

    name: str
    keys: tuple[str, ...]
    """The keys of the tasks with this name on the critical path."""
    total_ms: float
    """The total duration of the tasks in `keys`."""
    waiting: int
    """How many unfinished tasks depend on the first task in `keys`."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON, with times rounded to milliseconds."""
        return _rounded(JSONFields.to_json(self))


@dataclass(frozen=True, slots=True)
class Forecast(JSONFields):
    """An estimate of when a flow and its remaining tasks will end."""

    finish_ms: float | None
    """The earliest end of the flow, in milliseconds since 1970.

    None if no task durations are known, or if the flow waits for an approval or a signal.
    """
    path: tuple[str, ...]
    """The keys of the remaining critical path, in order."""
    timings: Mapping[str, Timing]
    """The timing of each unfinished task that is expected to run, by key."""
    bottlenecks: tuple[Bottleneck, ...]
    """Up to five bottlenecks, longest first."""
    estimated: tuple[str, ...]
    """Names of tasks with an unknown duration; the average of the others is used."""
    waits_for: tuple[str, ...]
    """Keys of approvals and signals that the flow waits for, now or later."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON, with times rounded to milliseconds."""
        timings = [timing.to_json() for timing in self.timings.values()]
        return {**_rounded(JSONFields.to_json(self)), "timings": timings}


def _rounded(values: dict[str, Any]) -> dict[str, Any]:
    return {
        name: round(value) if isinstance(value, float) else value for name, value in values.items()
    }


def mean_durations(fields: Mapping[str, str]) -> dict[str, float]:
    """Parses the Redis hash `task-durations` into mean durations in ms, by task name.

    Invalid fields are ignored.
    """
    sums: dict[str, dict[str, float]] = {}
    for field, value in fields.items():
        name, _, measure = field.rpartition(":")
        with suppress(ValueError):
            sums.setdefault(name, {})[measure] = float(value)
    return {
        name: sum_and_count["ms"] / sum_and_count["n"]
        for name, sum_and_count in sums.items()
        if sum_and_count.get("n", 0) > 0 and sum_and_count.get("ms", -1) >= 0
    }


def compute_forecast(
    graph: Graph,
    durations_ms: Mapping[str, float],
    *,
    now_ms: float = 0,
    since_ms: Mapping[str, float] | None = None,
    given_ms: Mapping[str, float] | None = None,
) -> Forecast:
    """Forecasts when a flow will end. With now_ms=0, `finish_ms` is the remaining duration.

    Args:
        durations_ms: Mean durations in ms by task name.
        since_ms: When each task entered its state, by id.
        given_ms: Durations of single nodes, such as their estimates, by key.
    """
    return _Forecaster(graph, durations_ms, now_ms, since_ms or {}, given_ms or {}).forecast()


@dataclass
class _Forecaster:
    """Computes one forecast. See `compute_forecast` for the fields."""

    graph: Graph
    durations_ms: Mapping[str, float]
    now_ms: float
    since_ms: Mapping[str, float]
    given_ms: Mapping[str, float]

    def __post_init__(self) -> None:
        self.order = self.graph.order()
        self.nodes = {node.id: node for node in self.graph.nodes}
        self.edges = self.graph.parents()
        self.expected = self._expected()
        self.pending = [node_id for node_id in self.order if node_id in self.expected]
        self.parents = {
            node_id: [edge.parent for edge in self.edges[node_id] if edge.parent in self.expected]
            for node_id in self.pending
        }
        self.average_ms = sum(self.durations_ms.values()) / max(1, len(self.durations_ms))

    def _expected(self) -> set[str]:
        """Returns the ids of the unfinished tasks that are going to run."""
        expected_ids: set[str] = set()
        for node_id in self.order:
            node = self.nodes[node_id]
            edges = self.edges[node_id]
            started = node.state not in UNSTARTED
            reached = not edges or any(
                self._is_expected_to_count(edge, expected_ids) for edge in edges
            )
            if node.state not in ENDED and (started or reached):
                expected_ids.add(node_id)
        return expected_ids

    def _is_expected_to_count(self, edge: RenderEdge, expected: set[str]) -> bool:
        """Returns whether an edge is expected to let its child start, if nothing else fails."""
        state = self.nodes[edge.parent].state
        if edge.on in ("failure", "fallback"):
            return state == "failed"
        if state not in ENDED:
            return edge.parent in expected
        return edge.on == "always" or state == "succeeded" or edge.policy in ("continue", "ignore")

    def _remaining_ms(self, node: RenderNode) -> float:
        """Returns a task's expected run time, minus the time for which it has been running."""
        duration_ms = self.given_ms.get(node.key, self.durations_ms.get(node.name))
        if duration_ms is None:
            duration_ms = self.average_ms if node.kind == "task" else 0.0
        ran_ms = self.now_ms - self.since_ms.get(node.id, self.now_ms)
        return max(duration_ms - ran_ms, 0.0) if node.state == "running" else duration_ms

    def forecast(self) -> Forecast:
        finish: dict[str, float] = {}
        timings: dict[str, Timing] = {}
        remaining_ms = {
            node_id: self._remaining_ms(self.nodes[node_id]) for node_id in self.pending
        }
        for node_id in self.pending:
            node = self.nodes[node_id]
            start = max((finish[parent] for parent in self.parents[node_id]), default=self.now_ms)
            finish[node_id] = start + remaining_ms[node_id]
            timings[node.key] = Timing(
                node.key, node.name, remaining_ms[node_id], start, finish[node_id]
            )
        end = max(finish.values(), default=self.now_ms)
        path = self._path(finish)
        guessed = self._guessed()
        waits = tuple(
            self.nodes[node_id].key
            for node_id in self.pending
            if self.nodes[node_id].name in (APPROVAL, SIGNAL)
        )
        unknown = bool(waits) or (bool(guessed) and not self.durations_ms)
        return Forecast(
            finish_ms=None if unknown else end,
            path=tuple(self.nodes[node_id].key for node_id in path),
            timings=timings,
            bottlenecks=self._bottlenecks(path, remaining_ms),
            estimated=guessed,
            waits_for=waits,
        )

    def _path(self, finish: Mapping[str, float]) -> list[str]:
        """Returns the node IDs on the critical path, in execution order.

        The search starts at the node that finishes last, and repeatedly moves to the parent that
        finishes last.
        """
        path: list[str] = []
        candidates = self.pending
        while candidates:
            path.append(max(candidates, key=lambda node_id: finish[node_id]))
            candidates = self.parents[path[-1]]
        return path[::-1]

    def _guessed(self) -> tuple[str, ...]:
        """Returns the names of the pending tasks whose duration is not known."""
        nodes = [self.nodes[node_id] for node_id in self.pending]
        names = [
            node.name for node in nodes if node.kind == "task" and node.key not in self.given_ms
        ]
        return tuple(name for name in dict.fromkeys(names) if name not in self.durations_ms)

    def _bottlenecks(
        self, path: Iterable[str], remaining_ms: Mapping[str, float]
    ) -> tuple[Bottleneck, ...]:
        """Returns the task names that take the most time on the critical path, longest first."""
        ids_by_name: dict[str, list[str]] = {}
        for node_id in path:
            ids_by_name.setdefault(self.nodes[node_id].name, []).append(node_id)
        total_ms = {
            name: sum(remaining_ms[node_id] for node_id in ids) for name, ids in ids_by_name.items()
        }
        longest_first = sorted(total_ms, key=lambda name: (-total_ms[name], name))
        bottlenecks = []
        for name in longest_first[:BOTTLENECKS_MAX]:
            if total_ms[name] > 0:
                ids = ids_by_name[name]
                keys = tuple(self.nodes[node_id].key for node_id in ids)
                followers = self._count_after(ids[0])
                bottlenecks.append(Bottleneck(name, keys, total_ms[name], followers))
        return tuple(bottlenecks)

    def _count_after(self, first: str) -> int:
        """Returns how many pending tasks depend on the task `first`, directly or indirectly."""
        after = {first}
        for node_id in self.pending:
            if not after.isdisjoint(self.parents[node_id]):
                after.add(node_id)
        return len(after) - 1
