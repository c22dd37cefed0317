"""Registers, counters, maps, sets and texts that many agents can edit at once.

A shared value belongs to the plan or to one item. Each object is a live handle: a read gives a copy
of the current value, and a write is one edit.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableMapping, MutableSet
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from coordq.base.names import KEY_MAX
from coordq.base.number_validation import is_whole
from coordq.coordination.plans.crdt.edits import FieldWrite, invalid
from coordq.errors import NotFound

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.item_state import ItemState
    from coordq.coordination.plans.crdt.replica import Replica


def item_not_found(item: object) -> NotFound:
    """The error for an id that is not in the plan."""
    return NotFound(
        f"The plan has no item {item!r:.110}: the id is wrong, or the item was removed. "
        "If another agent has just added it, call sync() first.",
        code="plan-item-not-found",
        item=item,
    )


class StateHandle:
    """A reference to an item or shared value.

    It looks the state up by name on each use, so it stays valid when the replica loads a new
    snapshot.
    """

    def __init__(self, replica: Replica, name: str, field: str = "") -> None:
        self._replica = replica
        self._name = name
        self._field = field

    @contextmanager
    def _state(self, *, to_edit: bool = False) -> Iterator[ItemState]:
        with self._replica.lock:
            state = self._replica.generation.item(self._name)
            if to_edit and not state.exists:
                raise item_not_found(self._name)
            yield state

    def _read(self, field: str, default: Any = None) -> Any:
        with self._replica.lock:
            return self._replica.generation.item(self._name).value(field, default)

    def _write(self, field: str, action: str, value: Any = None) -> None:
        with self._state(to_edit=True):
            self._replica.edit([FieldWrite(self._name, field, action, value)])


class SharedRegister(StateHandle):
    """A single JSON value. One of several concurrent writes wins; the others become conflicts."""

    def get(self, default: Any = None) -> Any:
        """The value, or `default` if it was never set."""
        return self._read(self._field, default)

    def set(self, value: Any) -> None:
        """Replaces the value.

        Raises:
            InvalidInput: The value is not JSON (`invalid-plan-edit`).
        """
        self._write(self._field, "set", value)

    def __repr__(self) -> str:
        return f"SharedRegister({self.get()!r})"


class SharedCounter(StateHandle):
    """A counter that starts at 0. Every replica's increments count exactly once."""

    @property
    def value(self) -> float:
        """The current total, as an int if it is a whole number."""
        total: float = self._read(self._field)
        return total

    def add(self, amount: float = 1) -> None:
        """Adds a number, which may be negative.

        Raises:
            InvalidInput: A value is not valid (`invalid-plan-edit`).
        """
        self._write(self._field, "increment", amount)

    def __repr__(self) -> str:
        return f"SharedCounter({self.value!r})"


def custom_field(item: str, key: object) -> str:
    """Returns the field name that stores a map key. Raises InvalidInput (invalid-plan-edit)."""
    if not isinstance(key, str) or not 1 <= len(key) <= KEY_MAX:
        raise invalid(item, "fields", key, f"a key of 1 to {KEY_MAX} characters")
    return f"fields.{key}"


class SharedMap(StateHandle, MutableMapping[str, Any]):
    """A sorted mapping of string keys to JSON values. Each key merges like a SharedRegister."""

    def __getitem__(self, key: str) -> Any:
        with self._state() as state:
            if not isinstance(key, str) or state.current(f"fields.{key}") is None:
                raise KeyError(key)
            return state.value(f"fields.{key}")

    def __setitem__(self, key: str, value: Any) -> None:
        self._write(custom_field(self._name, key), "set", value)

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        self._write(f"fields.{key}", "unset")

    def __iter__(self) -> Iterator[str]:
        with self._state() as state:
            return iter(state.keys("fields."))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def to_dict(self) -> dict[str, Any]:
        """Returns a consistent copy of all entries."""
        with self._state():
            return {key: self[key] for key in self}

    def items(self) -> Any:
        """Returns a copy of the entries, which is safe to iterate while other agents edit."""
        return self.to_dict().items()

    def values(self) -> Any:
        """Returns a consistent copy of all values."""
        return self.to_dict().values()

    def __repr__(self) -> str:
        return f"SharedMap({self.to_dict()!r})"


def label_write(state: ItemState, action: str, label: object) -> FieldWrite:
    """Builds a write that adds or discards a label.

    The write lists the additions of this label that the replica has seen. A discard cancels only
    those, so the label stays if another agent adds it concurrently.
    """
    observed = state.labels.get(label, ()) if isinstance(label, str) else ()
    return FieldWrite(state.name, "labels", action, label, sorted(observed))


class SharedSet(StateHandle, MutableSet[str]):
    """A sorted set of strings of 1 to 200 characters. An add wins over a concurrent removal."""

    def add(self, value: str) -> None:
        """Adds an element. This counts as an edit even if the element is already present.

        Raises:
            InvalidInput: A value is not valid (`invalid-plan-edit`).
        """
        with self._state(to_edit=True) as state:
            self._replica.edit([label_write(state, "add", value)])

    def discard(self, value: str) -> None:
        """Removes an element if it is there."""
        with self._state(to_edit=True) as state:
            if value in self:
                self._replica.edit([label_write(state, "discard", value)])

    @classmethod
    def _from_iterable(cls, values: Iterable[Any]) -> set[Any]:
        return set(values)

    def __contains__(self, value: object) -> bool:
        with self._state() as state:
            return isinstance(value, str) and value in state.labels

    def __iter__(self) -> Iterator[str]:
        labels: list[str] = self._read("labels")
        return iter(labels)

    def __len__(self) -> int:
        with self._state() as state:
            return len(state.labels)

    def __repr__(self) -> str:
        return f"SharedSet({list(self)!r})"


class SharedText(StateHandle):
    """Text in which concurrent edits all survive. Positions count as in Python's `str`.

    If another agent replaces the whole description at the same time, the edit is a conflict.
    Edits raise InvalidInput (invalid-plan-edit) for a position outside the text.
    """

    def insert(self, position: int, text: str) -> None:
        """Inserts text before a position."""
        self._splice(position, 0, text)

    def append(self, text: str) -> None:
        """Appends text.

        Prefer this to an edit at a position. If the plan is compacted before such an edit reaches
        Redis, its position may be out of date, and it can become a conflict. An append is still
        applied.
        """
        self._splice(0, 0, text, at_end=True)

    def delete(self, position: int, length: int = 1) -> None:
        """Deletes `length` characters, starting at `position`."""
        self._splice(position, length, "")

    def _splice(self, start: int, length: int, text: object, *, at_end: bool = False) -> None:
        with self._state(to_edit=True) as state:
            size = len(state.text)
            if not isinstance(text, str):
                raise invalid(self._name, "description", text, "a string")
            if not is_whole(start, 0, size) or not is_whole(length, 0, size - start):
                wanted = f"a position and a length within its {size} characters"
                raise invalid(self._name, "description", (start, length), wanted)
            if length or text:
                splice = [None if at_end else start, length, text]
                self._replica.edit([state.description_write("splice", [splice])])

    def __str__(self) -> str:
        return str(self._read("description"))

    def __len__(self) -> int:
        return len(str(self))

    def __repr__(self) -> str:
        return f"SharedText({str(self)!r})"
