"""Sentences that both the commands and the MCP tools add to their answers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from coordq.base.wording import join_names
from coordq.coordination.plans.tasks.model import HELD_STATUSES
from coordq.fleet.agents.directory import OFFLINE, AgentView

if TYPE_CHECKING:
    from coordq.coordination.plans.plan_view import PlanView

NAMED_MAX: Final = 20


def offline_notice(receiver: AgentView) -> str:
    """Returns a notice for the sender of a message, or "" if the receiver is online."""
    if receiver.state != OFFLINE:
        return ""
    return f"Agent {receiver.name} is offline. The message waits in its mailbox."


def rounds_of(plan: PlanView, edit: Mapping[str, Mapping[str, Any] | None]) -> dict[str, int]:
    """Returns the rounds of the existing items that `edit` would change, in the plan's order.

    Pass them to `reopening_notice` after the edit. Raises like `plan.update`.
    """
    replica = plan._replica  # noqa: SLF001 - not for applications
    with replica.lock:
        changed = replica.items_reopened_by(plan._writes_of(edit)).union(edit)  # noqa: SLF001
        names = sorted((name for name in changed if name in plan), key=replica.generation.order_of)
        return {name: plan[name].round for name in names}


def reopening_notice(plan: PlanView, rounds: Mapping[str, int], not_repeated: Sequence[str]) -> str:
    """Says what an edit repeats and what it does not. Returns "" if it has reopened nothing."""
    sentences = []
    if repeated := [name for name in rounds if name in plan and plan[name].round > rounds[name]]:
        sentences.append(f"These items will be repeated: {join_names(repeated, NAMED_MAX)}.")
    if not_repeated:
        sentences.append(
            "These items have used the earlier result, and will not be repeated: "
            f"{join_names(not_repeated, NAMED_MAX)}. To repeat them, reopen them too."
        )
    claimed = [plan[name] for name in not_repeated if plan[name].status in HELD_STATUSES]
    sentences += (
        f"{item.assignee} holds {item.id}: if that is you, repeat this edit under that name."
        for item in claimed[:NAMED_MAX]
    )
    return " ".join(sentences)
