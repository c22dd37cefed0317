"""What an item takes from its run: the one rule for open plans and for read-only copies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordq.base.untrusted_data import log_unreadable
from coordq.coordination.plans.runs.model import ENDED_STATUSES, ItemRun
from coordq.errors import InvalidInput

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.replica import Replica


def has_item(replica: Replica, run: ItemRun) -> bool:
    """Whether the replica has the incarnation of the item for which the run was started."""
    with replica.lock:
        return run.incarnation in replica.generation.item(run.item).added_by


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
    wanted = run.item_fields(is_assigned=current.is_assigned)
    return {name: value for name, value in wanted.items() if getattr(current, name) != value}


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
