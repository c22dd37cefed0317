"""Finds the items that come after an item, without reading the whole plan each time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.generation import PlanGeneration


class DependentsIndex:
    """The reverse of the field `after`, for one generation of a plan. It is built on first use."""

    def __init__(self, generation: PlanGeneration) -> None:
        self._generation = generation
        self._candidates: dict[str, set[str]] = defaultdict(set)
        """For each item, the items that have ever had it in their `after`."""
        self._writes_read: int | None = None

    def dependents_of(self, item: str) -> list[str]:
        """Returns the items that have `item` in their `after`."""
        self._update()
        return [one for one in self._candidates.get(item, ()) if item in self.inputs_of(one)]

    def inputs_of(self, item: str) -> Sequence[str]:
        """Returns the `after` of an item, without copying it."""
        current = self._generation.item(item).current("after")
        inputs: Sequence[str] = current.write.value if current else ()
        return inputs

    def _update(self) -> None:
        log = self._generation.log
        if self._writes_read == len(log):
            return
        if self._writes_read is None:
            for name in self._generation.items_with_inputs_in_snapshot():
                self._add(name, self.inputs_of(name))
        for applied in log[self._writes_read :]:
            if applied.write.field == "after" and applied.write.action == "set":
                self._add(applied.write.item, applied.write.value)
        self._writes_read = len(log)

    def _add(self, item: str, inputs: Iterable[str]) -> None:
        for earlier in inputs:
            self._candidates[earlier].add(item)


def reachable(items: Iterable[str], neighbours: Callable[[str], Iterable[str]]) -> set[str]:
    """Returns the items that can be reached from `items` in one or more steps."""
    found = set[str]()
    pending = list(items)
    while pending:
        new = set(neighbours(pending.pop())) - found
        found |= new
        pending += new
    return found
