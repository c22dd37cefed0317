"""The rule for sending work back, as when a reviewer reopens the build that it has reviewed.

An editor *holds* an item if it is that item's running task, or the agent that has claimed it. When
the editor reopens a direct or indirect input of an item that it holds, that item and the items
between the two are reopened in the same edit. Otherwise a rejected review would count as done. So
are the parallel items that lead to the same later item, or a merge would rest on a review of the
old build.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from coordq.base import handler_state
from coordq.coordination.plans.crdt.dependents import reachable
from coordq.coordination.plans.crdt.edits import FieldWrite
from coordq.coordination.plans.crdt.generation import PlanGeneration
from coordq.coordination.plans.crdt.item_state import ItemState
from coordq.coordination.plans.crdt.rework import is_started, repeat_writes
from coordq.coordination.plans.shared_values import item_not_found
from coordq.coordination.plans.tasks.model import ENDED_STATUSES, HELD_STATUSES


class Reopening(NamedTuple):
    """What follows from the items that an edit sets to todo."""

    writes: list[FieldWrite]
    """The writes of the edit, with those for the items that are repeated too."""
    interruptible: set[str]
    """The items that may be reopened even though an agent has claimed them."""
    not_repeated: list[str]
    """The dependents that have started, and keep their outcome."""


def resolve_reopening(
    generation: PlanGeneration, writes: Sequence[FieldWrite], me: str, held_task_id: str
) -> Reopening:
    """Completes an edit by `me` that may reopen items. Raises NotFound for a misspelled item."""
    states = generation.item
    graph = generation.dependents
    reasons = {write.item: write.value for write in writes if write.field == "reason"}
    statuses = {write.item: write.value or "todo" for write in writes if write.field == "status"}
    set_to_todo = [item for item, status in statuses.items() if status == "todo"]
    reopened = {item for item in set_to_todo if states(item).exists}
    if missing := [item for item in set_to_todo if item not in reopened and reasons.get(item)]:
        raise item_not_found(missing[0])
    if not reopened:
        return Reopening(list(writes), set(), [])

    dependents = reachable(reopened, graph.dependents_of)
    held = {item for item in reopened | dependents if _is_held(states(item), me, held_task_id)}
    inputs = reachable(held, graph.inputs_of)
    sent_back = reopened & inputs
    removed = {write.item for write in writes if write.removes_item}
    later = reachable(held, graph.dependents_of)
    parallel = reachable(sent_back, graph.dependents_of) & reachable(later, graph.inputs_of)
    between = ((dependents & (inputs | held)) | parallel) - statuses.keys() - removed

    completed = [write for write in writes if write.field != "reason" or write.item not in reopened]
    for item in sorted(reopened):
        reason = reasons.get(item)
        if item in sent_back:
            reason = reason or f"{me} has sent it back while working on {', '.join(sorted(held))}."
        completed += _reason_writes(states(item), reason, replaces=item in held)
    for item in sorted(between):
        if is_started(states(item)):
            completed += repeat_writes(states(item))
            reason = f"{me} has sent {', '.join(sorted(sent_back))} back."
            completed += _reason_writes(states(item), reason, replaces=True)
    others = dependents - between - statuses.keys() - removed
    not_repeated = sorted(item for item in others if _keeps_outcome(states(item)))
    # The editor may also reopen a parallel review of the work that it sends back.
    interruptible = held | sent_back | reachable(sent_back, graph.dependents_of)
    return Reopening(completed, interruptible, not_repeated)


def _is_held(state: ItemState, me: str, held_task_id: str) -> bool:
    if held_task_id:
        return bool(state.value("task_id") == held_task_id)
    claim = handler_state.current_task_claim(handler_state.task_namespace.get() or "")
    if claim is not None and state.current("task"):
        # The agent of a worker may run several tasks of a plan at once, so its name is not enough.
        return bool(state.value("task_id") == claim.id)
    return state.value("status") in HELD_STATUSES and state.value("assignee") == me


def _keeps_outcome(state: ItemState) -> bool:
    return is_started(state) and state.value("status") not in {"failed", "cancelled"}


def _reason_writes(state: ItemState, reason: str | None, *, replaces: bool) -> list[FieldWrite]:
    """Sets the reason of a reopened item. An unfinished item keeps its earlier reason too."""
    is_settled = replaces or state.value("status") in ENDED_STATUSES
    earlier = None if is_settled else state.value("reason")
    if earlier and reason and reason not in earlier:
        return [FieldWrite(state.name, "reason", "set", f"{earlier}\n{reason}")]
    if earlier:
        return []
    return [FieldWrite(state.name, "reason", "set" if reason else "unset", reason or None)]
