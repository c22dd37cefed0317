"""Whether work on an item may begin: the one rule for `start`, `claim` and their explanations."""

from __future__ import annotations

from textwrap import shorten
from typing import TYPE_CHECKING

from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.runs.model import ENDED_STATUSES
from coordq.errors import Conflict, CoordqError, InvalidInput

if TYPE_CHECKING:
    from coordq.fleet.agents.directory import AgentView
    from coordq.work.claims.calls import Claimant


def waits_for(plan: PlanView, item: str) -> list[str]:
    """The ids in the `after` of an item that are not done."""
    return [
        other for other in plan[item].after if other not in plan or plan[other].status != "done"
    ]


def find_obstacle(
    plan: PlanView, name: str, me: Claimant | AgentView | None, *, again: bool = False
) -> CoordqError | None:
    """Returns the error that prevents a claim or a start of an item, or None.

    Args:
        me: The agent that claims. None asks about a start.
        again: Whether an item that has ended may be done once more.
    """
    item = plan[name]
    if me and item.task is not None:
        return not_claimable(name)
    if item.status in ENDED_STATUSES and not again:
        text = f"has the status {item.status}: pass again=True to do it once more"
        return Conflict(f"Item {name!r} {text}.", item=name, state=item.status)
    if waiting := waits_for(plan, name):
        named = (
            f"{other} ({plan[other].status if other in plan else 'not in the plan'})"
            for other in waiting
        )
        text = f"comes after {shorten(', '.join(named), 200)}: wait for that, or change its `after`"
        return Conflict(f"Item {name!r} {text}.", item=name, after=waiting)
    return _find_mismatch(plan, name, me) if me else None


def _find_mismatch(plan: PlanView, name: str, me: Claimant | AgentView) -> Conflict | None:
    """Returns the error for an item that is meant for another agent, or None."""
    item = plan[name]
    if item.is_assigned and item.assignee != me.name:
        text = f"is assigned to {item.assignee}: to take it over, change its `assignee`"
        return Conflict(f"Item {name!r} {text}.", item=name, assignee=item.assignee)
    needs = [] if item.role in {None, me.role} else [f"the role {item.role}"]
    needs += [
        f"the capability {needed}" for needed in item.capabilities if needed not in me.capabilities
    ]
    if needs:
        text = f"needs {' and '.join(needs)}: leave it to an agent that has this"
        return Conflict(f"Item {name!r} {text}.", item=name)
    return None


def not_claimable(name: str) -> InvalidInput:
    """The error for a claim of an item that workers run."""
    return InvalidInput(
        f"Item {name!r} has a task, so it cannot be claimed: call `start`, and claim its "
        "task with `client.tasks.claim`.",
        code="invalid-plan-edit",
        item=name,
    )
