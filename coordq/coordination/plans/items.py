"""`PlanItem`, and the conversion of item updates into field writes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, Never

from coordq.base.durations import as_seconds
from coordq.base.names import check_name
from coordq.base.wording import did_you_mean
from coordq.coordination.plans.crdt.conflicts import read_hash
from coordq.coordination.plans.crdt.dependencies import after_write
from coordq.coordination.plans.crdt.edits import FIELD_RULES, FieldWrite, invalid
from coordq.coordination.plans.crdt.generation import PlanGeneration
from coordq.coordination.plans.crdt.item_state import ItemState
from coordq.coordination.plans.shared_values import (
    SharedCounter,
    SharedMap,
    SharedSet,
    SharedText,
    StateHandle,
    custom_field,
    item_not_found,
    label_write,
)
from coordq.errors import InvalidInput

_FIELDS: Final = (*FIELD_RULES, "description", "labels")
STATUSES: Final = ("todo", "queued", "running", "blocked", "done", "failed", "cancelled")
"""The item statuses that affect a plan's progress and the dependencies between its items.

Custom statuses are allowed too, but likely mistakes such as "Done" are rejected.
"""
_SUGGESTED_STATUS: Final = {
    **{status: status for status in STATUSES},
    **dict.fromkeys(("complete", "completed", "finished", "succeeded"), "done"),
    "canceled": "cancelled",
}


class _ItemField[T]:
    """An attribute that reads the current value of a field."""

    def __init__(self, default: T) -> None:
        self._default = default

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, item: PlanItem | None, owner: type) -> T:
        if item is None:
            return self._default
        value: T = item._read(self._name, self._default)  # noqa: SLF001 - it is part of that class
        return value

    def __set__(self, item: PlanItem, value: Never) -> None:
        raise AttributeError(f"Use update({self._name}=...) to change an item.")


class PlanItem(StateHandle):
    """A work item in a plan. Its attributes always return the current values.

    Editing a removed item raises NotFound.
    """

    title = _ItemField("")
    description = _ItemField("")
    status = _ItemField("todo")
    """Any name, such as todo, running, blocked or done."""
    assignee = _ItemField[str | None](None)
    """The agent assigned to the item, or else the agent that is running it or last ran it."""
    progress = _ItemField[float](0)
    """The percentage done, from 0 to 100."""
    priority = _ItemField("normal")
    """One of critical, high, normal and low."""
    estimate = _ItemField[float | None](None)
    """The expected duration in seconds.

    `update` also accepts a timedelta or a string like "90m".
    """
    role = _ItemField[str | None](None)
    capabilities = _ItemField[list[str]]([])
    task = _ItemField[Any](None)
    """The name of the task that `plan.start` enqueues."""
    args = _ItemField[dict[str, Any]]({})
    """The arguments for the item's task."""
    options = _ItemField[dict[str, Any]]({})
    """Options for the item's task, as in a flow file: `{"queue": "ci", "timeout": "5m"}`."""
    after = _ItemField[list[str]]([])
    """The items that must be done before this one starts. Concurrent changes merge like a set."""
    task_id = _ItemField[str | None](None)
    """The ID of the task that was started for the item. `plan.start` sets it."""
    round = _ItemField(1)
    """Starts at 1, and grows each time that the item is reopened after it has started."""
    reason = _ItemField("")
    """Why the item was reopened. Set it in the edit that reopens the item."""
    earlier_task_id = _ItemField[str | None](None)
    """The ID of the task of the previous round."""

    @property
    def id(self) -> str:
        """The item's unique name within the plan."""
        return self._name

    @property
    def is_assigned(self) -> bool:
        """Whether `assignee` was set explicitly, in which case only that agent gets the task."""
        with self._state() as state:
            return state.is_assigned

    @property
    def text(self) -> SharedText:
        """The description as a shared text, whose concurrent edits merge by character."""
        return SharedText(self._replica, self._name)

    @property
    def labels(self) -> SharedSet:
        """The item's labels, as a shared set."""
        return SharedSet(self._replica, self._name)

    @property
    def fields(self) -> SharedMap:
        """Custom fields with JSON values, as a shared map."""
        return SharedMap(self._replica, self._name)

    def counter(self, name: str) -> SharedCounter:
        """A counter of this item.

        Raises:
            InvalidInput: A name is not valid (`invalid-name`).
        """
        return SharedCounter(self._replica, self._name, f"counters.{check_name('counter', name)}")

    @property
    def counters(self) -> dict[str, float]:
        """The item's nonzero counters, as a dict from name to value."""
        with self._state() as state:
            return {field.partition(".")[2]: state.value(field) for field in sorted(state.counters)}

    @property
    def reads(self) -> list[str]:
        """The items and fields that this item is based on; see `update`."""
        with self._state() as state:
            return state.keys("reads.")

    @property
    def stale(self) -> bool:
        """Whether an item or field in `reads` has changed since it was read, or is itself stale."""
        return bool(self.reads) and self._replica.is_stale(self.id)

    def update(self, **values: Any) -> list[str]:
        """Changes attributes in one edit, which others see whole or not at all.

        `status="todo"` reopens an item that has been started: once its task has ended, the item can
        run again with its current arguments. Unstarted dependents wait for the new task. If you
        hold a dependent, as its task or as the agent that has claimed it, that dependent and the
        items between the two are repeated too.

        A parallel review is also repeated, if a later item comes after both reviews. Other
        dependents are not repeated. A claimant must open the plan with the `me` under which it has
        claimed, and edit before it finishes.

        If the reopened item's task has not ended yet, that task finishes first and its outcome is
        ignored, so a task can reopen its own item. Two agents that reopen the same task cause one
        new task.

        Unless an edit reopens the item, a started item rejects the changes that its task would
        ignore:

        - A queued, running or blocked item rejects changes to `task`, `args`, `options`,
          `assignee`, `role`, `capabilities` and `status`, and additions to `after`. A queued item
          also rejects changes to `priority`.
        - An item that is done rejects changes to `task`, `args` and `options`, and additions to
          `after`.
        - A failed or cancelled item accepts all changes. The next start uses them, whereas `coordq
          retry` repeats the old task.
        - For a claimed item, only `task`, `args` and `options` are fixed. While an agent holds the
          claim, the status cannot change, except that this agent, or an agent that sends work back,
          can reopen the item.

        A replica that has not yet heard of a start cannot raise the error. Its edit is recorded as
        a conflict of the kind `late-edit` instead. To apply it, reopen the item.

        You can give an item that has ended any other status, for example `done` to continue after a
        failure. The item then has no `task_id`, and so no result for its dependents to read.

        Args:
            **values: None restores the default of an attribute. `description` replaces the whole
                text. If two agents replace it concurrently, only one wins, so use `text` for edits
                that should merge. `labels` replaces all labels. `fields` are custom fields to set.
                `reads` names the items (`"design"`) or fields (`"design/status"`) that the item is
                based on. The item is `stale` once they change, until `reads` is given again.

        Returns:
            The IDs of the started dependents that will not be repeated, if the edit reopens the
            item. To repeat them, reopen them too.

        Raises:
            Refused: Items would wait for each other (`dependency-cycle`).
            Conflict: The item has been started, and its task would ignore the change.
            InvalidInput: A value is not valid (`invalid-plan-edit`).
            NotFound: The plan has no such item (`plan-item-not-found`).
            PayloadTooLarge: The edit is larger than 256 KiB.
        """
        with self._state(to_edit=True) as state:
            return self._replica.edit(list(item_writes(self._replica.generation, state, values)))

    def add_after(self, *items: str | PlanItem) -> None:
        """Adds items to `after`, keeping the existing dependencies.

        Raises:
            InvalidInput: An argument is this item itself, or is not an item ID
                (`invalid-plan-edit`).
            NotFound: This item was removed (`plan-item-not-found`).
            Refused: Items would wait for each other (`dependency-cycle`).
        """
        # Hold the lock, so that no remote edit arrives between reading and writing `after`.
        with self._state(to_edit=True):
            self.update(after=[*self.after, *items])

    def to_dict(self) -> dict[str, Any]:
        """Returns a consistent copy of all of the item's values, as JSON."""
        with self._state():
            names = ("id", *_FIELDS, "counters", "reads", "stale", "is_assigned")
            values = {name: getattr(self, name) for name in names}
            return values | {"labels": list(self.labels), "fields": self.fields.to_dict()}

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, PlanItem):
            return NotImplemented
        return self._replica is other._replica and self.id == other.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __repr__(self) -> str:
        return f"PlanItem({self.id!r}, title={self.title!r}, status={self.status!r})"


def item_id[T](item: T | PlanItem) -> T | str:
    """Returns the ID of a PlanItem. Any other value is returned unchanged."""
    return item.id if isinstance(item, PlanItem) else item


def item_writes(
    generation: PlanGeneration, state: ItemState, values: Mapping[str, Any]
) -> Iterator[FieldWrite]:
    """Converts the arguments of `PlanItem.update` into field writes."""
    item = state.name
    for field, value in values.items():
        if field in FIELD_RULES:
            yield from _value_writes(state, field, value)
        elif field == "description":
            yield from _text_writes(state, "" if value is None else value)
        elif field == "labels":
            labels = _texts(item, field, value)
            yield from (label_write(state, "add", label) for label in labels)
            yield from (label_write(state, "discard", o) for o in state.labels if o not in labels)
        elif field == "fields":
            if not isinstance(value, Mapping | None):
                raise invalid(item, field, value, "a dict")
            entries = (value or {}).items()
            yield from (
                FieldWrite(item, custom_field(item, key), "set", entry) for key, entry in entries
            )
        elif field == "reads":
            yield from _read_writes(generation, state, _texts(item, field, value))
        else:
            meant = "after" if field.startswith(("dep", "blocked", "needs", "requires")) else field
            hint = did_you_mean(meant, (*_FIELDS, "fields", "reads")) or "."
            raise InvalidInput(
                f"Items have no field {field!r:.60}{hint} Put your own in fields={{...}}.",
                code="invalid-plan-edit",
                item=item,
                field=field,
            )


def _text_writes(state: ItemState, text: object) -> Iterator[FieldWrite]:
    if not isinstance(text, str):
        raise invalid(state.name, "description", text, "a string")
    if text != state.text:
        yield state.description_write("set", text)


def _after_writes(state: ItemState, value: object) -> Iterator[FieldWrite]:
    if isinstance(value, str | PlanItem):  # Accept a single dependency without a list.
        value = [value]
    new = _texts(state.name, "after", value)
    if state.name in new:
        raise invalid(state.name, "after", new, "other items")
    old = state.value("after", [])
    if new != old:
        yield after_write(state.name, old, new)


def _value_writes(state: ItemState, field: str, value: object) -> Iterator[FieldWrite]:
    if field == "after":
        yield from _after_writes(state, value)
    elif value is not None:
        yield FieldWrite(state.name, field, "set", _stored_value(state.name, field, value))
    elif state.current(field):
        yield FieldWrite(state.name, field, "unset")


def _stored_value(item: str, field: str, value: Any) -> Any:
    if field == "estimate":
        return as_seconds(value)
    if field == "status" and value not in STATUSES and str(value).lower() in _SUGGESTED_STATUS:
        raise invalid(item, field, value, repr(_SUGGESTED_STATUS[str(value).lower()]))
    if field == "capabilities":
        return _texts(item, field, value)
    return value


def _texts(item: str, field: str, value: object) -> list[str]:
    if isinstance(value, Iterable | None) and not isinstance(value, str):
        listed = [item_id(element) for element in value or ()]
        if all(isinstance(element, str) for element in listed):
            return sorted(set(listed))
    raise invalid(item, field, value, "a list of strings")


def _read_writes(
    generation: PlanGeneration, state: ItemState, targets: list[str]
) -> Iterator[FieldWrite]:
    for target in targets:
        other, slash, field = target.partition("/")
        known = not slash or field in _FIELDS or field.startswith(("fields.", "counters."))
        if other == state.name or not known:
            raise invalid(state.name, "reads", target, "another item, or 'item/field'")
        if not generation.item(other).exists:
            raise item_not_found(other)
        yield FieldWrite(state.name, f"reads.{target}", "set", read_hash(generation, target))
    for target in state.keys("reads."):
        if target not in targets:
            yield FieldWrite(state.name, f"reads.{target}", "unset")
