"""What an item takes from its run: the one rule for open plans and for read-only copies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordq.base.untrusted_data import log_unreadable
from coordq.coordination.plans.crdt.edits import SUPERSEDED, hash_of, shortened
from coordq.coordination.plans.crdt.rework import is_too_late
from coordq.coordination.plans.model import PlanConflict
from coordq.coordination.plans.runs.model import ENDED_STATUSES, START_FIELDS, ItemRun, ItemStart
from coordq.errors import InvalidInput

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.item_state import ItemState
    from coordq.coordination.plans.crdt.replica import Replica


def has_item(replica: Replica, run: ItemRun) -> bool:
    """Whether the replica has the incarnation of the item for which the run was started."""
    with replica.lock:
        return run.incarnation in replica.generation.item(run.item).added_by


def is_superseded(replica: Replica, run: ItemRun) -> bool:
    """Whether an agent has set a status that replaces the outcome of the run."""
    with replica.lock:
        return replica.generation.item(run.item).status_after(run.id) is not None


def is_followed(replica: Replica, run: ItemRun) -> bool:
    """Whether the item follows the run. A superseded run is followed until it has ended."""
    is_over = run.status in ENDED_STATUSES and is_superseded(replica, run)
    return has_item(replica, run) and not is_over


def next_start(state: ItemState, incarnation: str, order_version: bytes) -> ItemStart:
    """Returns the start of an item as it is now, which may replace a superseded run."""
    replaces = " ".join(state.keys(SUPERSEDED))
    work = tuple(_field_hash(state, field) for field in START_FIELDS)
    return ItemStart(state.name, incarnation, replaces, work, order_version)


def _field_hash(state: ItemState, field: str) -> str:
    return hash_of(state.value(field), size=3)


def late_edits(replica: Replica, run: ItemRun) -> list[PlanConflict]:
    """Returns a conflict for each edit that the run has missed.

    The result is right only if the replica has all edits that were made before the start.
    """
    conflicts = []
    with replica.lock:
        if not has_item(replica, run) or is_superseded(replica, run):
            return []
        state = replica.generation.item(run.item)
        for field, started_with in zip(START_FIELDS, run.work, strict=False):
            last = state.registers.get(field)
            if last is None or last.run or _field_hash(state, field) == started_with:
                continue
            if field == "status":
                is_late = not run.is_claim and last.write.value not in {None, "todo", run.status}
            else:
                is_late = is_too_late(last.write, run.status, is_claim=run.is_claim)
            if is_late:
                conflict = PlanConflict(
                    id=hash_of(last.edit, run.item, field),
                    kind="late-edit",
                    item=run.item,
                    field=field,
                    lost=shortened(state.value(field)),
                    kept_by=f"task:{run.id}",
                    lost_by=last.by,
                    at_ms=last.at_ms,
                    other=run.id,
                )
                conflicts.append(conflict)
    return conflicts


def is_ended_by_hand(replica: Replica, run: ItemRun) -> bool:
    """Whether an agent has ended the item of a claim, as it may while nobody holds that."""
    if not run.is_claim or run.status != "queued":
        return False
    with replica.lock:
        item = replica.plan.get(run.item)
        if item is None or item.status not in ENDED_STATUSES:
            return False
        ended_by = replica.generation.item(run.item).last_writer("status")
        return bool(ended_by) and not ended_by.startswith("task:")


def fields_to_change(replica: Replica, item: str, run: ItemRun | None) -> dict[str, Any]:
    """Returns the new values of the fields in which an item differs from its run."""
    current = replica.plan.get(item)
    if current is None or not (has_item(replica, run) if run else current.run):
        return {}
    if run is None:  # it was detached, or a failover has lost it
        has_ended = current.status in ENDED_STATUSES
        return {"run": None} if has_ended else {"run": None, "status": "todo", "progress": 0}
    if is_ended_by_hand(replica, run):
        return {}
    if is_followed(replica, run):
        wanted = run.item_fields(is_assigned=current.is_assigned)
    else:
        wanted = _fields_after_superseded_run(replica.generation.item(item), run)
    if current.is_assigned and is_superseded(replica, run):
        wanted.pop("assignee", None)  # the agent was chosen for the next run
    return {name: value for name, value in wanted.items() if getattr(current, name) != value}


def _fields_after_superseded_run(state: ItemState, run: ItemRun) -> dict[str, Any]:
    """Returns the values that replace the copies of a superseded run's state."""
    status = state.status_after(run.id)
    fields: dict[str, Any] = {"run": None, "status": status}
    if status not in ENDED_STATUSES:
        fields |= {"progress": 0, "assignee": None}
    return {name: value for name, value in fields.items() if state.is_from_run(name)}


def copy_run(replica: Replica, item: str, run: ItemRun | None) -> None:
    """Gives an item the state of its run, as a local edit in the name of that run."""
    with replica.lock:
        if values := fields_to_change(replica, item, run):
            current = replica.plan[item]
            try:
                with replica.acting_as(f"task:{run.id if run else current.run}"):
                    current.update(**values)
            except InvalidInput as error:
                log_unreadable("run of item", item, error)
