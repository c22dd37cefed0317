# Generated from ../rejection.py by scripts/generate: do not edit.
"""Ends the claim of an item with a rejection of an earlier item: `claim.finish(reject=...)`.

A script cannot edit a CRDT, so a rejection is two writes. The plan is edited before the claim ends.
That edit also makes the plan ignore the claim's outcome, so later items cannot start if the caller
dies between the two writes. The cost is that a reviewer that loses its lease during the call can
still send the work back.
"""

# ruff: noqa: SLF001 - this module is a part of both the claim and the plan

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from coordq.base.wording import join_names
from coordq.coordination.plans.crdt.dependents import reachable
from coordq.errors import Conflict, InvalidOption
from coordq.work.limits.model import check_units
from coordq.work.tasks.model import TaskState

if TYPE_CHECKING:
    from coordq.coordination.plans._sync.plan import Plan
    from coordq.coordination.plans.items import PlanItem
    from coordq.work.claims._sync.api import ClaimedTask


def plan_name_of(claim: ClaimedTask) -> str:
    """Returns the name of the plan whose item is claimed. Raises InvalidOption if there is none."""
    for entry in claim.claim.spec.plan_tasks:
        plan, _, task_id = entry.rpartition("@")
        if task_id == claim.id:
            return plan
    raise _not_an_item(claim)


def finish_with_rejection(
    claim: ClaimedTask,
    item: str,
    reason: object,
    *,
    cost: float | None = None,
    update: Callable[[Plan, Mapping[str, Mapping[str, str]]], object] | None = None,
) -> None:
    """Sends `item` back, and then finishes the claim.

    Args:
        update: Replaces `plan.update`, so that a server can check its caller's permissions.
    """
    name = plan_name_of(claim)
    if not isinstance(reason, str) or not reason.strip():
        raise InvalidOption(
            f"The rejection of {item!r:.80} needs a reason. Give it as the result, in plain text.",
            option="reject",
        )
    if cost is not None:
        check_units("cost", cost)
    status = claim._renew(claim._held.lease_ms, (TaskState.SUCCEEDED,))
    # If the claim has ended, this call is a repeat, which `finish` compares with the first call.
    if status.standing == "held":
        with claim._client.plans.open(name, me=claim.me, create=False) as plan:
            plan._replica.held_task_id = claim.id
            review = _find_review(plan, claim, item)
            # An earlier call may have died after its edit, and the item may be done again by now.
            # That edit has begun the review's next round, which makes this claim the earlier task.
            was_sent_back = review.earlier_task_id == claim.id and reason in plan[item].reason
            if not was_sent_back:
                edit = {item: {"status": "todo", "reason": reason}}
                if update:
                    update(plan, edit)
                else:
                    plan.update(edit)
            # Finish only if the edit has made the plan ignore this claim's outcome.
            if review.earlier_task_id != claim.id:
                raise Conflict(
                    f"Item {review.id!r} has changed during the rejection. Repeat the call.",
                    item=review.id,
                )
    claim.finish({"rejected": item, "reason": reason}, cost=cost)


def _find_review(plan: Plan, claim: ClaimedTask, rejected: str) -> PlanItem:
    """Returns the claimed item. Raises InvalidOption unless it comes after `rejected`."""
    with plan._replica.lock:
        review = next((one for one in plan if claim.id in {one.task_id, one.earlier_task_id}), None)
        if review is None:
            raise _not_an_item(claim)
        earlier = reachable([review.id], plan._replica.generation.dependents.inputs_of)
        inputs = [name for name in plan.ids() if name in earlier and name != review.id]
    if rejected not in inputs:
        raise InvalidOption(
            f"Item {review.id!r} cannot reject {rejected!r:.80}. Name one of the items that it "
            f"comes after: {join_names(inputs, 20) or 'there are none'}.",
            option="reject",
        )
    return review


def _not_an_item(claim: ClaimedTask) -> InvalidOption:
    return InvalidOption(
        f"Task {claim.id} is not an item of a plan, so it has no earlier item to reject. To "
        "refuse the task itself, fail it.",
        option="reject",
    )
