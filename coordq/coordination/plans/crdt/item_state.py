"""The state of one plan item or shared value, computed from the writes to it.

Concurrent writes give the same state in whichever order they arrive. Each kind of field is a CRDT
(Shapiro et al., "A comprehensive study of Convergent and Commutative Replicated Data Types", 2011):

- A plain field is a last-writer-wins register.
- The labels are an observed-remove set.
- A counter is the sum of its increments.
- The description is a register too. loro merges partial edits (*splices*) into the winning text.
- The dependency list `after` is merged as a set by `dependencies.py`.

An item that is removed and added again is a new *incarnation*. An incarnation is identified by the
edit that added it, or by several edits if agents added it concurrently.
"""

from __future__ import annotations

from bisect import bisect, insort
from collections.abc import Callable
from copy import deepcopy
from fractions import Fraction
from operator import attrgetter
from typing import Any, Final, NamedTuple

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape
from coordq.coordination.plans.crdt.dependencies import DependencySet
from coordq.coordination.plans.crdt.edits import (
    SUPERSEDED,
    FieldWrite,
    check_origin,
    check_write,
    hash_of,
    is_json,
    to_json,
)
from coordq.coordination.plans.crdt.loro_document import EditPosition
from coordq.coordination.plans.model import PlanChange
from coordq.coordination.plans.tasks.model import ENDED_STATUSES

HISTORY_KEPT: Final = 20
"""How many recent changes per item a snapshot keeps, besides each field's last write."""
_OLD_VALUE_MAX: Final = 1024
"""A snapshot omits overwritten values whose JSON has more characters than this."""
_POSITION: Final = attrgetter("position")
IN_SNAPSHOT: Final = EditPosition(-1, 0, 0)


class AppliedWrite(NamedTuple):
    """A field write together with its position, edit ID, author and time."""

    position: EditPosition
    write: FieldWrite
    edit: str
    by: str
    at_ms: int

    @property
    def task_id(self) -> str:
        """The ID of the task from which this write was copied, or "" if an agent made the write."""
        return self.by.removeprefix("task:") if self.by.startswith("task:") else ""

    def change(self) -> PlanChange:
        """The write as users see it."""
        item, field, action, value, _ = self.write
        return PlanChange(item, field, action, deepcopy(value), self.by, self.at_ms, self.edit)


class ItemState:
    """The values and the edit history of one item or shared value."""

    __slots__ = (
        "_after",
        "_hash",
        "_removed",
        "added_by",
        "counters",
        "history",
        "labels",
        "name",
        "registers",
        "text",
        "text_write",
    )

    def __init__(self, name: str, text: str = "") -> None:
        self.name = name
        self.registers: dict[str, AppliedWrite] = {}
        self.labels: dict[str, set[str]] = {}
        """For each label, the IDs of the edits that added it.

        A removal cancels only the additions that its author had seen, as in an observed-remove set.
        """
        self.counters: dict[str, Fraction] = {}
        """The total of each counter, as an exact fraction.

        Replicas add the increments in different orders, so floats could round to different totals.
        """
        self.text = text
        first = FieldWrite(name, "description", "set", text)
        self.text_write = AppliedWrite(IN_SNAPSHOT, first, "", "", 0)
        """The last write that replaced the whole description.

        Partial edits made since then are not included. `text` has the current description.
        """
        self.added_by: dict[str, EditPosition] = {}
        """The edits that added the item since its last removal, with their positions.

        There are several if agents added the item concurrently.
        """
        self.history: list[AppliedWrite] = []
        self._removed = IN_SNAPSHOT
        """The position of the item's last removal. Earlier writes have no effect."""
        self._after: DependencySet | None = None
        self._hash: int | None = None

    @property
    def exists(self) -> bool:
        """Whether the item is in the plan. Always True for a shared value, such as a counter."""
        return "/" in self.name or self.current("exists") is not None

    def current(self, field: str) -> AppliedWrite | None:
        """Returns the write that gave a field its current value, or None if the field is unset."""
        last = self.registers.get(field)
        return last if last and last.write.action == "set" else None

    def keys(self, prefix: str) -> list[str]:
        """Returns the sorted names of the fields that have a value and start with `prefix`.

        The prefix is removed from each name.
        """
        fields = (
            field for field in self.registers if field.startswith(prefix) and self.current(field)
        )
        return sorted(field.removeprefix(prefix) for field in fields)

    def value(self, field: str, default: Any = None) -> Any:
        """Returns a copy of a field's current value."""
        if field == "description":
            return self.text
        if field == "labels":
            return sorted(self.labels)
        if field.startswith("counters."):
            total = self.counters.get(field, 0)
            return int(total) if total.denominator == 1 else float(total)
        current = self.current(field)
        if field == "status" and current and current.write.value in ENDED_STATUSES:
            # If an agent has overridden the task's outcome, for example by reopening the item,
            # return the override. The `status` field itself is unreliable here, because a lagging
            # replica may have copied the old task's outcome into it again.
            return self.status_after(current.task_id) or current.write.value
        value = current.write.value if current else default
        if field == "after" and isinstance(value, list):
            return value.copy()  # It has only strings, and `deepcopy` is slow.
        return deepcopy(value) if isinstance(value, list | dict) else value

    def status_after(self, task_id: str) -> str | None:
        """Returns the status that an agent set to override this task's outcome, or None."""
        current = self.current(SUPERSEDED + task_id)
        return current.write.value if current else None

    def is_from_task(self, field: str) -> bool:
        """Whether the value of a field was copied from a task."""
        current = self.current(field)
        return bool(current and current.task_id)

    @property
    def is_assigned(self) -> bool:
        """Whether the assignee was set explicitly, rather than copied from the item's task."""
        current = self.current("assignee")
        return bool(current and current.write.value and not current.task_id)

    def last_writer(self, field: str = "") -> str:
        """Returns the last author of `field`, or of any field by default. "" means unknown."""
        for applied in reversed(self.history):
            if applied.write.action != "conflict" and field in {"", applied.write.field}:
                return str(applied.by)
        return ""

    def has(self, write: FieldWrite) -> bool:
        """Returns whether the write's field already has the written value."""
        if write.field == "description":
            return write.action == "set" and write.value == self.text
        current = self.current(write.field)
        if write.action == "set" and current:
            held = current.write.value
            return held == write.value and to_json(held) == to_json(write.value)
        return write.action == "unset" and not current

    def content_hash(self) -> int:
        """Returns a 128-bit hash of all values except `reads`, or 0 for an empty item."""
        if self._hash is None:
            fields = {
                field: applied.write.value
                for field, applied in self.registers.items()
                if applied.write.action == "set" and not field.startswith("reads.")
            }
            counters = {field: str(total) for field, total in self.counters.items()}
            content = [fields, sorted(self.labels), counters, self.text]
            filled = self.exists and any(content)
            self._hash = int(hash_of(self.name, content, size=16), 16) if filled else 0
        return self._hash

    def copy_values(self) -> ItemState:
        """Returns a copy of this state without the edit history."""
        copy = ItemState(self.name)
        copy.registers = self.registers.copy()
        copy.labels = self.labels.copy()
        copy.counters = self.counters.copy()
        copy.text = self.text
        copy._hash = self._hash
        return copy

    def without_task(self) -> ItemState:
        """Returns a copy of this state without the values that were copied from a task."""
        copy = self.copy_values()
        writes = self.registers.items()
        copy.registers = {field: applied for field, applied in writes if not applied.task_id}
        copy._hash = None  # noqa: SLF001 - our own class
        return copy

    def with_writes(self, writes: list[AppliedWrite]) -> ItemState:
        """Returns a read-only copy of this state in which `writes` have set plain fields."""
        copy = self.copy_values()
        copy.added_by = self.added_by
        copy.text_write = self.text_write
        copy.history = self.history + writes
        copy.registers |= {applied.write.field: applied for applied in writes}
        copy._hash = None  # noqa: SLF001 - our own class
        return copy

    def set_text(self, text: str) -> None:
        """Sets the description to the text that loro has merged."""
        self.text = text
        self._hash = None

    def description_write(self, action: str, value: Any) -> FieldWrite:
        """Builds a write that replaces ("set") or splices the current description."""
        last = self.text_write
        observed = [last.edit] if action == "set" else [last.edit, last.write.text_name]
        return FieldWrite(self.name, "description", action, value, observed)

    def apply(
        self, applied: AppliedWrite, has_seen: Callable[[EditPosition, EditPosition], bool]
    ) -> None:
        """Applies a write whose predecessors have been applied."""
        self._hash = None
        insort(self.history, applied, key=_POSITION)
        if self._removed is IN_SNAPSHOT and applied.write.field != "exists":
            self._merge(applied)  # The common case: no removal since the snapshot.
            return
        writes = [applied] if applied.position > self._removed else []
        if writes and applied.write.removes_item:
            self._removed = applied.position
            self.registers = {}
            self._after = None
            self.labels = {}
            self.counters = {}
            self.added_by = {}
            empty = FieldWrite(self.name, "description", "set", "", ["removed", applied.edit])
            self.text_write = applied._replace(write=empty)
            # Reapply the writes that are ordered after this removal but arrived before it, because
            # the reset above has erased them.
            writes = self.history[bisect(self.history, self._removed, key=_POSITION) :]
        for candidate in writes:
            if candidate.write.adds_item:
                self.added_by[candidate.edit] = candidate.position
            # An item can be removed and then added again under the same ID. Apply a write only if
            # its author had seen the edit that added the current item. Any other write was meant
            # for the old item.
            if any(
                candidate.position == added or has_seen(candidate.position, added)
                for added in self.added_by.values()
            ):
                self._merge(candidate)

    def _merge(self, applied: AppliedWrite) -> None:
        _, field, action, value, observed = applied.write
        if field == "description" and action == "set":
            self.text_write = max(applied, self.text_write, key=_POSITION)
        elif action in {"set", "unset"}:
            last = max(applied, self.registers.get(field, applied), key=_POSITION)
            self.registers[field] = self._merge_after(applied, last) if field == "after" else last
        elif action == "increment":
            if total := self.counters.pop(field, 0) + Fraction(str(value)):
                self.counters[field] = total
        elif action in {"add", "discard"}:
            adds = self.labels.pop(value, set()).difference(observed)
            if action == "add":
                adds.add(applied.edit)
            if adds:
                self.labels[value] = adds

    def _merge_after(self, applied: AppliedWrite, last: AppliedWrite) -> AppliedWrite:
        """Merges the write `applied` into the item's dependencies (its `after` field).

        Returns `last`, the winning write to that field. If `last` only adds or removes
        dependencies, its value is replaced with the full merged list.
        """
        if self._after is None:
            self._after = DependencySet()
            if in_snapshot := self.current("after"):
                self._after.merge(IN_SNAPSHOT, in_snapshot.write)
        self._after.merge(applied.position, applied.write)
        if last.write.is_difference:
            return last._replace(write=last.write._replace(value=self._after.names()))
        return last

    def line(self) -> bytes:
        """Serializes the item's state as one line of a snapshot."""
        first_kept = len(self.history) - HISTORY_KEPT
        history = []
        for index, applied in enumerate(self.history):
            _, field, action, value, _ = applied.write
            current = self.current(field)
            is_current = current is applied
            if current and applied.write.is_difference and current.position == applied.position:
                is_current = True
                # Store the merged `after` list, which includes concurrent changes.
                value = current.write.value
            if is_current or (index >= first_kept and len(to_json(value)) <= _OLD_VALUE_MAX):
                origin = (applied.edit, applied.by, applied.at_ms)
                history.append([field, action, value, *origin, int(is_current)])
        labels = {label: sorted(adds) for label, adds in self.labels.items()}
        counters = {field: total.as_integer_ratio() for field, total in self.counters.items()}
        last_add = self.current("exists")
        other_adds = sorted(self.added_by.keys() - {last_add and last_add.edit})
        return to_json([history, labels, counters, self.text, *other_adds]).encode()

    @classmethod
    def read(cls, name: str, line: bytes) -> ItemState:
        """Parses `line`. Raises ValueError, TypeError or ArithmeticError."""
        history, labels, counters, text, *adds = read_json(line)
        state = cls(name, text)
        for field, action, value, edit, by, at_ms, current in history:
            writer, number = str.split(edit, "#")
            check_origin(writer, int(number), by, at_ms)
            write = FieldWrite(name, field, action, value)
            check_write(state.description_write(action, value) if field == "description" else write)
            state.history.append(AppliedWrite(IN_SNAPSHOT, write, edit, by, at_ms))
            if current:
                state.registers[field] = state.history[-1]
        if not isinstance(text, str) or not is_json([text, labels, list(counters)]):
            raise ValueError("its text is not valid")
        if last_add := state.current("exists"):
            state.added_by = dict.fromkeys([last_add.edit, *check_shape(adds, [str])], IN_SNAPSHOT)
        state.labels = {key: set(adds) for key, adds in check_shape(labels, {str: [str]}).items()}
        state.counters = {key: Fraction(top, bottom) for key, (top, bottom) in dict.items(counters)}
        return state
