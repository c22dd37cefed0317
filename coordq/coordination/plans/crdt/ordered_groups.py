"""Groups of items that stay in the order of the plan while items move between them."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Hashable

type Order = tuple[int, ...]
"""Sorts items by their creation; see `PlanGeneration.order_of`."""


class OrderedGroups[K: Hashable]:
    """Items by a key, such as their status. An item is in at most one group."""

    def __init__(self) -> None:
        self.groups: dict[K, list[tuple[Order, str]]] = {}
        """The sorted members of each group. No group is empty."""
        self._places: dict[str, tuple[K, Order]] = {}

    def put(self, name: str, order: Order, key: K | None) -> None:
        """Moves an item to the group `key`, or out of its group if `key` is None."""
        if self._places.get(name) == (key, order):
            return
        if name in self._places:
            old_key, old_order = self._places.pop(name)
            members = self.groups[old_key]
            del members[bisect_left(members, (old_order, name))]
            if not members:
                del self.groups[old_key]
        if key is not None:
            self._places[name] = key, order
            insort(self.groups.setdefault(key, []), (order, name))

    def names(self, key: K, start: int = 0, stop: int | None = None) -> list[str]:
        """Returns a slice of a group, by default all of it."""
        return [name for _, name in self.groups.get(key, [])[start:stop]]

    def count(self, key: K) -> int:
        """Returns the size of a group."""
        return len(self.groups.get(key, ()))

    def counts(self) -> dict[K, int]:
        """Returns the size of each group, in the order of their first items."""
        keys = sorted(self.groups, key=lambda key: self.groups[key][0])
        return {key: len(self.groups[key]) for key in keys}
