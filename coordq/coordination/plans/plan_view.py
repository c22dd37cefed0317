"""Local reads and edits of a plan. None of these operations waits for Redis."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from coordq.base.names import check_name
from coordq.coordination.plans.crdt.edits import FieldWrite
from coordq.coordination.plans.items import PlanItem, item_id, item_writes
from coordq.coordination.plans.model import PlanChange, PlanConflict
from coordq.coordination.plans.shared_values import (
    SharedCounter,
    SharedMap,
    SharedRegister,
    SharedSet,
    item_not_found,
)
from coordq.errors import InvalidInput
from coordq.fleet.bus.causal.clock import CausalRelation

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.replica import Replica


class PlanView:
    """The items and shared values of a plan, as one replica knows them."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def add(self, item: str, /, **values: Any) -> PlanItem:
        """Adds an item; `PlanItem.update` describes the values and their errors.

        Concurrent adds with the same ID merge into one item. Reusing the ID of a removed item
        creates a new item, without the old item's fields or task.

        Raises:
            InvalidInput: The id is not valid (`invalid-name`), or is taken (`invalid-plan-edit`).
        """
        with self._replica.lock:
            if check_name("item", item) in self:
                raise InvalidInput(
                    f"The plan has an item {item!r} already. Use plan[{item!r}].update(...).",
                    code="invalid-plan-edit",
                    item=item,
                )
            self.update({item: values})
            return PlanItem(self._replica, item)

    def update(self, items: Mapping[str, Mapping[str, Any] | None]) -> list[str]:
        """Adds, changes and removes items in one edit, which others see whole or not at all.

        Args:
            items: Maps item IDs to the values to set, or to None to remove the item. A new id adds
                an item.

        Returns:
            The started dependents of reopened items that will not be repeated.

        Raises:
            CoordqError: The errors of `PlanItem.update` and `remove`. Nothing is changed then.
        """
        with self._replica.lock:
            return self._replica.edit(self._writes_of(items))

    def _writes_of(self, items: Mapping[str, Mapping[str, Any] | None]) -> list[FieldWrite]:
        generation = self._replica.generation
        writes = list[FieldWrite]()
        for item, values in items.items():
            state = generation.item(check_name("item", item))
            if values is None:
                writes.append(FieldWrite(self[item].id, "exists", "unset"))
                continue
            if not state.exists:
                writes.append(FieldWrite(item, "exists", "set", value=True))
            writes += item_writes(generation, state, values)
        return writes

    def remove(self, item: str | PlanItem) -> None:
        """Removes an item; concurrent edits of it become conflicts.

        Raises:
            NotFound: The plan has no such item (`plan-item-not-found`).
        """
        self.update({self[item].id: None})

    def get(self, item: str) -> PlanItem | None:
        """The item with this id, or None."""
        return PlanItem(self._replica, item_id(item)) if item in self else None

    def __getitem__(self, item: str | PlanItem) -> PlanItem:
        item = item_id(item)
        if item not in self:
            raise item_not_found(item)
        return PlanItem(self._replica, item)

    def __contains__(self, item: object) -> bool:
        item = item_id(item)
        if not isinstance(item, str) or "/" in item:
            return False
        with self._replica.lock:
            return self._replica.generation.item(item).exists

    def ids(self) -> list[str]:
        """The ids of all items in the order of their creation, the same on all replicas."""
        with self._replica.lock:
            return [name for name in self._replica.generation.names() if "/" not in name]

    def items(self) -> list[PlanItem]:
        """All items, in the order of `ids`."""
        return [PlanItem(self._replica, item) for item in self.ids()]

    def __iter__(self) -> Iterator[PlanItem]:
        return iter(self.items())

    def __len__(self) -> int:
        return len(self.ids())

    def to_dict(self) -> dict[str, dict[str, Any]]:
        """Returns a consistent copy of all items as JSON, keyed by item ID."""
        with self._replica.lock:
            return {item.id: item.to_dict() for item in self}

    def history(self, item: str | PlanItem) -> list[PlanChange]:
        """The changes of an item, or of a shared value such as `map/settings`, oldest first.

        Compacting the plan with `trim` keeps only the latest 20 changes and the last write to each
        field.

        Raises:
            NotFound: The plan has no such item (`plan-item-not-found`).
        """
        item = item_id(item)
        with self._replica.lock:
            if not isinstance(item, str) or not self._replica.generation.item(item).history:
                raise item_not_found(item)
            return [applied.change() for applied in self._replica.generation.item(item).history]

    def conflicts(self) -> list[PlanConflict]:
        """Returns the lost writes and the current warnings; see `PlanConflict.kind`."""
        return self._replica.conflicts()

    def digest(self) -> str:
        """A hash of all values: the same on all replicas that have received all edits."""
        return self._replica.digest()

    def compare(self, change: PlanChange, other: PlanChange, /) -> CausalRelation:
        """Returns whether `change` happened before, after or concurrently with `other`.

        The result is `unknown` for two very old edits by different writers, because `trim` keeps
        only the latest 256 KiB of ordering data. An edit that had to be reapplied after a trim is
        ordered by when it was reapplied. Raises InvalidInput unless given two changes.
        """
        if not isinstance(change, PlanChange) or not isinstance(other, PlanChange):
            raise InvalidInput("compare() takes two changes, as history() and watch() give them.")
        if not change.edit or not other.edit:
            return CausalRelation.UNKNOWN
        with self._replica.lock:
            return self._replica.generation.compare(change.edit, other.edit)

    def register(self, name: str) -> SharedRegister:
        """Returns a named shared value that belongs to the plan rather than to an item.

        Raises:
            InvalidInput: A name is not valid (`invalid-name`).
        """
        return SharedRegister(self._replica, _shared("register", name), "fields.value")

    def map(self, name: str) -> SharedMap:
        """Returns a named shared map that belongs to the plan rather than to an item.

        Raises:
            InvalidInput: A name is not valid (`invalid-name`).
        """
        return SharedMap(self._replica, _shared("map", name))

    def set(self, name: str) -> SharedSet:
        """Returns a named add-wins set that belongs to the plan rather than to an item.

        Raises:
            InvalidInput: A name is not valid (`invalid-name`).
        """
        return SharedSet(self._replica, _shared("set", name))

    def counter(self, name: str) -> SharedCounter:
        """Returns a named shared counter that belongs to the plan rather than to an item.

        Raises:
            InvalidInput: A name is not valid (`invalid-name`).
        """
        return SharedCounter(self._replica, _shared("counter", name), "counters.value")


def _shared(kind: str, name: str) -> str:
    return f"{kind}/{check_name(kind, name)}"
