"""Finds dependency cycles among a plan's items.

An edit that would create a cycle is rejected. But concurrent edits can still create one: one agent
makes A wait for B, while another makes B wait for A.

Each search goes from the edited items to their dependents. New items have few dependents or none,
so adding them to a long chain visits little of it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from textwrap import shorten
from typing import TYPE_CHECKING

from coordq.coordination.plans.crdt.edits import FieldWrite, hash_of
from coordq.coordination.plans.model import PlanConflict
from coordq.errors import Refused

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.generation import PlanGeneration


class CycleFinder:
    """The cycles of one generation. It searches only where dependencies have changed."""

    def __init__(self, generation: PlanGeneration) -> None:
        self._generation = generation
        self._cycles: list[PlanConflict] = []
        self._writes_read: int | None = None

    def current(self) -> list[PlanConflict]:
        """Returns a conflict for each group of mutually dependent items."""
        log = self._generation.log
        writes = (applied.write for applied in log[self._writes_read :])
        suspects = {write.item for write in writes if write.field in {"after", "exists"}}
        if self._writes_read is None:
            suspects |= self._generation.items_with_inputs_in_snapshot()
        if suspects:
            suspects.update(item for cycle in self._cycles for item in cycle.kept)
            self._cycles = dependency_cycles(self._generation, suspects)
        self._writes_read = len(log)
        return self._cycles


def dependency_cycles(generation: PlanGeneration, items: Iterable[str]) -> list[PlanConflict]:
    """Returns a conflict for each group of mutually dependent items at or after `items`."""
    groups = _find_groups(items, generation.dependents.dependents_of)
    conflicts = (_conflict(generation, group) for group in groups)
    return sorted(conflicts, key=lambda conflict: conflict.item)


def check_no_new_cycle(generation: PlanGeneration, writes: Sequence[FieldWrite]) -> None:
    """Raises Refused (dependency-cycle) if an edit adds a dependency that closes a cycle."""
    graph = generation.dependents
    new_inputs = {write.item: write.value for write in writes if write.field == "after"}
    if not new_inputs:
        return
    new_inputs |= {write.item: [] for write in writes if write.removes_item}
    new_dependents: dict[str, list[str]] = defaultdict(list)
    for item, inputs in new_inputs.items():
        for earlier in inputs:
            new_dependents[earlier].append(item)

    def dependents_of(item: str) -> list[str]:
        unchanged = (one for one in graph.dependents_of(item) if one not in new_inputs)
        return [*unchanged, *new_dependents[item]]

    suspects = [item for item, inputs in new_inputs.items() if inputs]
    for group in _find_groups(suspects, dependents_of):
        for item in new_inputs.keys() & group:
            added = set(new_inputs[item]).difference(graph.inputs_of(item))
            if added.intersection(group):
                raise Refused(
                    f"The items {shorten(', '.join(group), 200)} would wait for each other, so "
                    "none of them could start. Leave one of these dependencies out of `after`.",
                    code="dependency-cycle",
                    path=group,
                )


def _find_groups(
    items: Iterable[str], neighbours: Callable[[str], Iterable[str]]
) -> list[list[str]]:
    """Returns the strongly connected components with several items, by Kosaraju's algorithm."""
    reached_from: dict[str, list[str]] = defaultdict(list)
    seen = set[str]()
    finished = []
    stack = [(item, False) for item in items]
    while stack:
        item, is_finished = stack.pop()
        if is_finished:
            finished.append(item)
        elif item not in seen:
            seen.add(item)
            stack.append((item, True))
            for other in neighbours(item):
                reached_from[other].append(item)
                stack.append((other, False))
    groups = (_take_group(item, reached_from, seen) for item in reversed(finished) if item in seen)
    return [sorted(group) for group in groups if len(group) > 1]


def _take_group(first: str, reached_from: Mapping[str, list[str]], left: set[str]) -> list[str]:
    """Removes and returns `first` and all items in `left` from which it can be reached."""
    group = [first]
    left.remove(first)
    for item in group:  # Items appended to `group` below are visited too.
        reached = left.intersection(reached_from[item])
        group += reached
        left -= reached
    return group


def _conflict(generation: PlanGeneration, group: list[str]) -> PlanConflict:
    writes = [generation.item(item).registers["after"] for item in group]
    last = max(writes, key=lambda write: (write.at_ms, write.edit))
    return PlanConflict(
        id=hash_of("cycle", group, [write.edit for write in writes]),
        kind="dependency-cycle",
        item=last.write.item,
        field="after",
        kept=group,
        kept_by=last.by,
        at_ms=last.at_ms,
        other=min(set(last.write.value).intersection(group)),
    )
