"""Decides whether an item may be started or claimed, and explains why not."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from textwrap import shorten
from typing import TYPE_CHECKING

from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.tasks.model import ENDED_STATUSES
from coordq.errors import Conflict, CoordqError, InvalidInput

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.item_index import ItemIndex
    from coordq.fleet.agents.directory import AgentView
    from coordq.work.claims.calls import Claimant


@contextmanager
def locked_index(plan: PlanView) -> Iterator[ItemIndex]:
    """Yields the index of a plan's items. Do not await in the block, since it holds a lock."""
    with plan._replica.lock:  # noqa: SLF001 - this module is a part of the plan
        yield plan._replica.index  # noqa: SLF001


def blockers_of(plan: PlanView, item: str) -> list[str]:
    """Returns the items that `item` must wait for; see `ItemIndex.blockers`."""
    with locked_index(plan) as index:
        return index.blockers(item)


def waiting_items(plan: PlanView, items: Iterable[str] | None = None) -> dict[str, list[str]]:
    """Maps each item that cannot begin yet to the items that it is waiting for.

    Args:
        items: The items to look at. By default, all.
    """
    with locked_index(plan) as index:
        names = index.unfinished.names("waiting") if items is None else items
        return {name: others for name in names if (others := index.waits_for(name))}


def describe_items(plan: PlanView, items: Iterable[str]) -> str:
    """Returns the ids of items with their statuses."""
    return ", ".join(
        f"{item} ({plan[item].status if item in plan else 'not in the plan'})" for item in items
    )


def readiness_error(
    plan: PlanView,
    name: str,
    me: Claimant | AgentView | None,
    *,
    again: bool = False,
) -> CoordqError | None:
    """Returns the error that prevents a claim or a start of an item, or None.

    Args:
        me: The agent that wants to claim the item, or None to check a start.
        again: Whether an item that has ended may be done once more.
    """
    item = plan[name]
    if me and item.task is not None:
        return not_claimable(name)
    if item.status in ENDED_STATUSES and not again:
        text = f"has the status {item.status}: pass again=True to do it once more"
        return Conflict(f"Item {name!r} {text}.", item=name, state=item.status)
    if waiting := blockers_of(plan, name):
        named = describe_items(plan, waiting)
        text = f"comes after {shorten(named, 200)}: wait for that, or change its `after`"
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
        text = f"needs {' and '.join(needs)}: leave it to a matching agent"
        return Conflict(f"Item {name!r} {text}.", item=name)
    return None


def not_claimable(name: str) -> InvalidInput:
    """Returns the error for claiming an item that has a `task`, which a worker must run."""
    return InvalidInput(
        f"Item {name!r} names a task, so it cannot be claimed: call `start`, and claim its "
        "task with `client.tasks.claim`.",
        code="invalid-plan-edit",
        item=name,
    )
