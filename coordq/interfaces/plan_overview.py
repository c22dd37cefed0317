"""What the command line and the dashboard show about a plan's rejections."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from coordq.base.json_fields import JSONFields

if TYPE_CHECKING:
    from coordq.coordination.plans._sync.plan_copy import PlanCopy


@dataclass(frozen=True, slots=True)
class EarlierRound(JSONFields):
    """The edit that has ended a round of an item, such as a reviewer's rejection."""

    round: int
    by: str
    reason: str
    task_id: str
    """The task of that round, or "" if it had none."""


def earlier_rounds(plan: PlanCopy, item: str) -> list[EarlierRound]:
    """Returns the earlier rounds of an item that its history still has, oldest first."""
    edits: dict[tuple[str, int], dict[str, object]] = {}
    for change in plan.history(item):
        edits.setdefault((change.by, change.at_ms), {})[change.field] = change.value
    found = []
    for (by, _), edit in edits.items():
        if isinstance(number := edit.get("round"), int) and number > 1:
            reason, task_id = str(edit.get("reason") or ""), str(edit.get("earlier_task_id") or "")
            found.append(EarlierRound(number - 1, by, reason, task_id))
    return found
