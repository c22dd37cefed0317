"""The rules for editing an item whose task has been started. They apply to every local edit.

Normally, such an item copies its status from its task. An agent that sets a new status, for example
"todo" to reopen the item, *supersedes* the task.

The new status is also written to the field `superseded.<task_id>`. Writing `status` alone is not
enough, because another replica may concurrently overwrite it with the task's outcome.

The old task stays in Redis until the next start replaces it. Reopening is therefore a single edit,
which a crash cannot interrupt halfway.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import Final

from coordq.coordination.plans.crdt.edits import SUPERSEDED, FieldWrite, PlanEdit
from coordq.coordination.plans.crdt.item_state import ItemState
from coordq.coordination.plans.tasks.model import ENDED_STATUSES
from coordq.errors import Conflict

SUPERSEDED_KEPT: Final = 5
"""How many `superseded.<task_id>` fields an item keeps.

Each field marks one earlier task's outcome as overridden. Without the field, a lagging replica
could copy that outcome into a reopened item, and make the item look done.
"""
_NO_TASK: Final = "manual"
"""A placeholder task ID, used to reopen an item that was marked done but never had a task."""


def rework_writes(
    states: Callable[[str], ItemState], writes: Sequence[FieldWrite], interruptible: Container[str]
) -> Iterator[FieldWrite]:
    """Yields the extra writes that an edit needs to reopen an item or override its task.

    Raises Conflict if an item's task has already started and would ignore the edit.

    Args:
        interruptible: The items that may be reopened even though an agent has claimed them.
    """
    by_item: dict[str, dict[str, FieldWrite]] = defaultdict(dict)
    for write in writes:
        by_item[write.item][write.field] = write
    for item, edited in by_item.items():
        yield from _item_writes(states(item), edited, is_interruptible=item in interruptible)


def _item_writes(
    state: ItemState, edited: Mapping[str, FieldWrite], *, is_interruptible: bool
) -> Iterator[FieldWrite]:
    task_id = state.value("task_id")
    old_status = state.value("status", "todo")
    new_status = (edited["status"].value or "todo") if "status" in edited else None
    is_sent_back = is_interruptible and new_status == "todo"
    if new_status == "todo" and is_started(state):
        yield from _next_round_writes(state)
    if task_id is None:
        if old_status == "done" and new_status == "todo":
            yield FieldWrite(state.name, SUPERSEDED + _NO_TASK, "set", new_status)
    elif new_status and (is_sent_back or _supersedes_task(state, old_status, new_status)):
        writes = _superseding_writes(state, task_id, new_status)
        yield from (write for write in writes if write.field not in edited)
    elif not state.status_after(task_id):
        for write in edited.values():
            if is_too_late(write, old_status, is_claim=not state.current("task")):
                raise Conflict(
                    f"Item {state.name!r} has been started, so its {write.field} cannot change. "
                    "To run it again with the change, set its status to todo in the same edit.",
                    item=state.name,
                )


def is_started(state: ItemState) -> bool:
    """Returns whether work on an item's current round has begun or ended."""
    status = state.value("status")
    task_id = state.value("task_id")
    if status in ENDED_STATUSES:
        return True
    is_unclaimed = status == "queued" and not state.current("task")
    return task_id is not None and not is_unclaimed and not state.status_after(task_id)


def _next_round_writes(state: ItemState) -> Iterator[FieldWrite]:
    # This is no counter, since two agents that reopen the same task cause only one new round.
    yield FieldWrite(state.name, "round", "set", state.value("round", 1) + 1)
    task_id = state.value("task_id")
    yield FieldWrite(state.name, "earlier_task_id", "set" if task_id else "unset", task_id)


def repeat_writes(state: ItemState) -> Iterator[FieldWrite]:
    """Yields the writes that reopen a started item. Its task, if unfinished, keeps the status."""
    if state.value("status") in ENDED_STATUSES:
        yield FieldWrite(state.name, "status", "set", "todo")
    else:
        yield from _next_round_writes(state)
        yield FieldWrite(state.name, SUPERSEDED + state.value("task_id"), "set", "todo")
        yield from (FieldWrite(state.name, field, "unset") for field in _oldest_superseded(state))


def _oldest_superseded(state: ItemState) -> list[str]:
    """Returns the `superseded.<task_id>` fields that an item no longer keeps."""
    task_id = state.value("task_id")
    earlier = [SUPERSEDED + other for other in state.keys(SUPERSEDED) if other != task_id]
    earlier.sort(key=lambda field: state.registers[field].at_ms)
    return earlier[:-SUPERSEDED_KEPT]


def _supersedes_task(state: ItemState, old_status: str, new_status: str) -> bool:
    """Returns whether a status set by an agent overrides the status of the item's task.

    Raises Conflict if the task is unfinished and still controls the status.
    """
    if old_status not in {"queued", "running", "blocked"}:
        return True
    is_claim = not state.current("task")
    # The item's task is only a placeholder that no agent has claimed, so any new status is allowed.
    # Return False for done, failed and cancelled, which are handled separately; see
    # `is_ended_by_hand`.
    if is_claim and old_status == "queued":
        return new_status not in ENDED_STATUSES
    if not is_claim and new_status == "todo":
        return True
    task_id = state.value("task_id")
    raise Conflict(
        f"Item {state.name!r} is {old_status}, and gets its status from task {task_id}. "
        f"Finish, fail or cancel that task first. If the task has just ended, refresh the plan.",
        item=state.name,
        id=task_id,
    )


def _superseding_writes(state: ItemState, task_id: str, status: str) -> Iterator[FieldWrite]:
    yield FieldWrite(state.name, SUPERSEDED + task_id, "set", status)
    cleared = ["task_id", *_oldest_superseded(state)]
    if status not in ENDED_STATUSES:
        cleared += filter(state.is_from_task, ("progress", "assignee"))
    for field in cleared:
        yield FieldWrite(state.name, field, "unset")


def is_too_late(write: FieldWrite, status: str, *, is_claim: bool) -> bool:
    """Returns whether a write to a plan item comes too late to affect the item's task.

    For example, a running task ignores a change to the item's `args`. `status` is the task's
    status.
    """
    if status in {"failed", "cancelled"}:
        return False  # A restart of the item will use the new value, so the write is in time.
    if write.field in {"task", "args", "options"}:
        return True
    if is_claim:
        # For an item that agents claim, changes to the other fields are never too late, because
        # `plan.claim` rereads those fields on every call.
        return False
    if write.field == "after":
        # The item has started, so it is too late to add a dependency. Removing a dependency must
        # stay possible, so that old items can be deleted from the plan.
        return write.is_difference and not set(write.value) <= set(write.observed)
    if write.field == "priority":
        return status == "queued"
    return write.field in {"assignee", "role", "capabilities"} and status != "done"


def was_reopened(state: ItemState) -> bool:
    """Returns whether an agent has sent the item back to be done again."""
    return any(state.status_after(key) not in ENDED_STATUSES for key in state.keys(SUPERSEDED))


def reorders_items(edit: PlanEdit) -> bool:
    """Returns whether an edit may block a ready item, by reopening an item or changing `after`."""
    added = {write.item for write in edit.writes if write.adds_item}
    fields = (write.field for write in edit.writes if write.item not in added)
    return any(field == "after" or field.startswith(SUPERSEDED) for field in fields)


def events_of(edit: PlanEdit) -> Iterator[str]:
    """Yields an event for each item that an agent ends, blocks or removes by hand."""
    if edit.by.startswith("task:"):
        return
    for write in edit.writes:
        if write.field == "status" and write.value in (*ENDED_STATUSES, "blocked"):
            yield f"{write.item} {write.value} {edit.by}"
        elif write.removes_item:
            yield f"{write.item} removed {edit.by}"
