"""Rules for copying a task's state into its item, shared by open plans and read-only copies.

`model.py` explains incarnations, claims and superseded tasks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordq.base.untrusted_data import log_unreadable
from coordq.coordination.plans.crdt.edits import SUPERSEDED, hash_of, shortened
from coordq.coordination.plans.crdt.rework import is_too_late
from coordq.coordination.plans.model import PlanConflict
from coordq.coordination.plans.tasks.model import ENDED_STATUSES, START_FIELDS, ItemStart, ItemTask
from coordq.errors import InvalidInput

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.item_state import ItemState
    from coordq.coordination.plans.crdt.replica import Replica


def has_item(replica: Replica, task: ItemTask) -> bool:
    """Returns whether the replica has the very item for which the task was started.

    An item that was removed and added again under the same ID does not count.
    """
    with replica.lock:
        return task.incarnation in replica.generation.item(task.item).added_by


def is_superseded(replica: Replica, task: ItemTask) -> bool:
    """Whether an agent has set a status that replaces the outcome of the task."""
    with replica.lock:
        return replica.generation.item(task.item).status_after(task.id) is not None


def is_followed(replica: Replica, task: ItemTask) -> bool:
    """Returns whether the task's state should still be copied into its item.

    Returns False if the item was removed, or if the task has ended and an agent has overridden its
    status.
    """
    is_over = task.status in ENDED_STATUSES and is_superseded(replica, task)
    return has_item(replica, task) and not is_over


def next_start(state: ItemState, incarnation: str, order_version: bytes) -> ItemStart:
    """Builds an ItemStart from the item's current state.

    The new task may replace earlier tasks whose status an agent has overridden.
    """
    replaces = " ".join(state.keys(SUPERSEDED))
    field_hashes = tuple(_field_hash(state, field) for field in START_FIELDS)
    return ItemStart(state.name, incarnation, replaces, field_hashes, order_version)


def _field_hash(state: ItemState, field: str) -> str:
    return hash_of(state.value(field), size=3)


def late_edits(replica: Replica, task: ItemTask) -> list[PlanConflict]:
    """Returns a conflict for each item field that changed too late for the task to use it.

    The result is correct only if the replica has received all edits that were made before the task
    was started.
    """
    conflicts = []
    with replica.lock:
        if not has_item(replica, task) or is_superseded(replica, task):
            return []
        state = replica.generation.item(task.item)
        for field, started_with in zip(START_FIELDS, task.field_hashes, strict=False):
            last = state.registers.get(field)
            if last is None or last.task_id or _field_hash(state, field) == started_with:
                continue
            if field == "status":
                is_late = not task.is_claim and last.write.value not in {None, "todo", task.status}
            else:
                is_late = is_too_late(last.write, task.status, is_claim=task.is_claim)
            if is_late:
                conflict = PlanConflict(
                    id=hash_of(last.edit, task.item, field),
                    kind="late-edit",
                    item=task.item,
                    field=field,
                    lost=shortened(state.value(field)),
                    kept_by=f"task:{task.id}",
                    lost_by=last.by,
                    at_ms=last.at_ms,
                    other=task.id,
                )
                conflicts.append(conflict)
    return conflicts


def is_ended_by_hand(replica: Replica, task: ItemTask) -> bool:
    """Returns whether an agent marked the item done, failed or cancelled without claiming it.

    This applies only while the placeholder task that `plan.claim` created is queued.
    """
    if not task.is_claim or task.status != "queued":
        return False
    with replica.lock:
        item = replica.plan.get(task.item)
        if item is None or item.status not in ENDED_STATUSES:
            return False
        ended_by = replica.generation.item(task.item).last_writer("status")
        return bool(ended_by) and not ended_by.startswith("task:")


def fields_to_change(replica: Replica, item: str, task: ItemTask | None) -> dict[str, Any]:
    """Returns the field values to write to a plan item so that it reflects its task's state."""
    current = replica.plan.get(item)
    if current is None or not (has_item(replica, task) if task else current.task_id):
        return {}
    if task is None:  # The task was detached, or lost in a failover.
        reset = {} if current.status in ENDED_STATUSES else {"status": "todo", "progress": 0}
        return {"task_id": None, **reset}
    if is_ended_by_hand(replica, task):
        return {}
    if is_followed(replica, task):
        wanted = task.item_fields(is_assigned=current.is_assigned)
    else:
        wanted = _fields_after_superseded_task(replica.generation.item(item), task)
    if current.is_assigned and is_superseded(replica, task):
        # Keep the explicit assignee. An agent has overridden this task's status, for example to
        # reopen the item, so the assignee now says who should do the item next.
        wanted.pop("assignee", None)
    return {name: value for name, value in wanted.items() if getattr(current, name) != value}


def _fields_after_superseded_task(state: ItemState, task: ItemTask) -> dict[str, Any]:
    """Returns the item's new field values after an agent has overridden its task's status.

    Only the fields that still hold a value copied from a task are included.
    """
    status = state.status_after(task.id)
    fields: dict[str, Any] = {"task_id": None, "status": status}
    if status not in ENDED_STATUSES:
        fields |= {"progress": 0, "assignee": None}
    return {name: value for name, value in fields.items() if state.is_from_task(name)}


def copy_task(replica: Replica, item: str, task: ItemTask | None) -> None:
    """Copies a task's state into its item, as a local edit by the author `task:<id>`."""
    with replica.lock:
        if values := fields_to_change(replica, item, task):
            current = replica.plan[item]
            try:
                with replica.acting_as(f"task:{task.id if task else current.task_id}"):
                    current.update(**values)
            except InvalidInput as error:
                log_unreadable("task of item", item, error)


def overlay_task(replica: Replica, item: str, task: ItemTask | None) -> None:
    """Gives the item of a read-only copy the state of its task, without making an edit."""
    with replica.lock:
        replica.remove_overlay(item)
        if task is None:
            return
        # Look for edits that came too late to affect the task, but only if the item has this task's
        # ID. Any other task may have started after the copy's edits were read. The copy's outdated
        # fields would then be mistaken for late edits.
        if replica.generation.item(item).value("task_id") == task.id:
            replica.add_late_edits(late_edits(replica, task))
        try:
            replica.overlay(item, fields_to_change(replica, item, task), by=f"task:{task.id}")
        except InvalidInput as error:
            log_unreadable("task of item", item, error)
