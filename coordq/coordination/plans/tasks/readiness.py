"""Decides whether an item may be started or claimed, and explains why not."""

from __future__ import annotations

from collections.abc import Iterable
from textwrap import shorten
from typing import TYPE_CHECKING

from coordq.coordination.plans.crdt.rework import was_reopened
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.tasks.model import ENDED_STATUSES
from coordq.errors import Conflict, CoordqError, InvalidInput

if TYPE_CHECKING:
    from coordq.coordination.plans.items import PlanItem
    from coordq.fleet.agents.directory import AgentView
    from coordq.work.claims.calls import Claimant


class Blockers:
    """Finds the items that an item waits for.

    An instance caches its results, so create a new instance after the plan is edited.
    """

    def __init__(self, plan: PlanView) -> None:
        self._replica = plan._replica  # noqa: SLF001 - this module is a part of the plan
        self._reopened: dict[str, set[str]] = {}

    def of(self, item: str) -> list[str]:
        """Returns the items that `item` must wait for.

        These are its direct dependencies that are not done, and any indirect dependencies that were
        done but have been reopened.
        """
        blockers: set[str] = set()
        with self._replica.lock:
            states = self._replica.generation.item
            for other in states(item).value("after", []):
                is_done = states(other).value("status") == "done"
                blockers |= self._reopened_before(other) if is_done else {other}
        return sorted(blockers - {item})

    def _reopened_before(self, done_item: str) -> set[str]:
        states = self._replica.generation.item
        reopened = set()
        seen = {done_item}
        pending = [states(done_item)]
        while pending:
            later = pending.pop()
            if later.name in self._reopened:
                reopened |= self._reopened[later.name]
                continue
            for earlier in map(states, set(later.value("after", [])) - seen):
                if earlier.value("status") == "done":
                    seen.add(earlier.name)
                    pending.append(earlier)
                # `later` is done, but its dependency `earlier` is not. Was `earlier` reopened?
                # - If `later` has a task, yes: the task could start only after `earlier` was done.
                # - If not, `later` may have been marked done by hand, so ask `was_reopened`.
                elif earlier.exists and (later.current("task_id") or was_reopened(earlier)):
                    reopened.add(earlier.name)
        self._reopened[done_item] = reopened
        return reopened


def waiting_items(plan: PlanView) -> dict[str, list[str]]:
    """Maps each item that cannot begin yet to the items that it is waiting for."""
    blockers = Blockers(plan)
    unstarted = (item.id for item in plan if not _has_begun(item))
    return {item: others for item in unstarted if (others := blockers.of(item))}


def _has_begun(item: PlanItem) -> bool:
    is_free_claim = item.task is None and item.status == "queued"
    return item.status in ENDED_STATUSES or (item.task_id is not None and not is_free_claim)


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
    blockers: Blockers | None = None,
) -> CoordqError | None:
    """Returns the error that prevents a claim or a start of an item, or None.

    Args:
        me: The agent that wants to claim the item, or None to check a start.
        again: Whether an item that has ended may be done once more.
        blockers: Lets the checks of many items share one search for reopened items.
    """
    item = plan[name]
    if me and item.task is not None:
        return not_claimable(name)
    if item.status in ENDED_STATUSES and not again:
        text = f"has the status {item.status}: pass again=True to do it once more"
        return Conflict(f"Item {name!r} {text}.", item=name, state=item.status)
    if waiting := (blockers or Blockers(plan)).of(name):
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
