"""Finds dependency cycles among a plan's items.

An edit that would create a cycle is rejected. But concurrent edits can still create one: one agent
makes A wait for B, while another makes B wait for A.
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


def dependency_cycles(generation: PlanGeneration, items: Iterable[str]) -> list[PlanConflict]:
    """Returns a conflict for each group of mutually dependent items reachable from `items`."""
    groups = _find_groups(items, generation.dependents.inputs_of)
    conflicts = (_conflict(generation, group) for group in groups)
    return sorted(conflicts, key=lambda conflict: conflict.item)


def check_no_new_cycle(generation: PlanGeneration, writes: Sequence[FieldWrite]) -> None:
    """Raises Refused (dependency-cycle) if an edit adds a dependency that closes a cycle."""
    graph = generation.dependents
    new_inputs = {write.item: write.value for write in writes if write.field == "after"}
    if not new_inputs:
        return
    awaited = set[str]().union(*new_inputs.values())
    # An item for which nothing waits is in no cycle. So appending to a long chain needs no search.
    suspects = [item for item in new_inputs if item in awaited or graph.dependents_of(item)]
    new_inputs |= {write.item: [] for write in writes if write.removes_item}
    for group in _find_groups(suspects, lambda item: new_inputs.get(item, graph.inputs_of(item))):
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
    items: Iterable[str], inputs_of: Callable[[str], Iterable[str]]
) -> list[list[str]]:
    """Returns the strongly connected components with several items, by Kosaraju's algorithm."""
    waiters: dict[str, list[str]] = defaultdict(list)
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
            for other in inputs_of(item):
                waiters[other].append(item)
                stack.append((other, False))
    groups = (_take_group(item, waiters, seen) for item in reversed(finished) if item in seen)
    return [sorted(group) for group in groups if len(group) > 1]


def _take_group(first: str, waiters: Mapping[str, list[str]], left: set[str]) -> list[str]:
    """Removes and returns `first` and all items in `left` that transitively wait for it."""
    group = [first]
    left.remove(first)
    for item in group:  # Items appended to `group` below are visited too.
        reached = left.intersection(waiters[item])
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
