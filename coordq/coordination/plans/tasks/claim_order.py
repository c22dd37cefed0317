"""Chooses the items that `plan.claim` tries, one after the other. This module does no I/O."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from coordq.coordination.plans.crdt.item_index import ItemIndex, options_text
from coordq.coordination.plans.tasks.model import FREE_STATUSES, ItemTask
from coordq.coordination.plans.tasks.readiness import locked_index, readiness_error
from coordq.work.tasks.options.table import PRIORITIES

if TYPE_CHECKING:
    from coordq.coordination.plans.items import PlanItem
    from coordq.coordination.plans.plan_view import PlanView
    from coordq.work.claims.calls import Claimant


class ClaimOrder:
    """The free items for one call of `plan.claim`: assigned items first, and then by priority.

    Args:
        tasks: The unfinished tasks of the plan, by item.
    """

    def __init__(self, plan: PlanView, me: Claimant, tasks: Mapping[str, ItemTask]) -> None:
        self._plan = plan
        self._me = me
        self._released = {name for name, task in tasks.items() if task.is_free}
        """The items that have a placeholder task which nobody holds."""
        self._passed = set(tasks)
        """The items not to take from the index, because they have a task or were tried."""
        self._limited: set[str] = set()

    def take(self, *, at_random: bool) -> PlanItem | None:
        """Returns the next item to try, or None. Equally urgent items come in the plan's order.

        Each call looks at the plan again, because each attempt syncs it, and may reveal that other
        agents have taken more items.
        """
        with locked_index(self._plan) as index:
            sizes = dict(self._candidates(index, at_random=at_random))
            names = index.in_order(sizes)
            if at_random:  # Give each item the same chance, whatever the size of its group.
                names.sort(key=lambda name: random.expovariate(sizes[name]))
            for name in sorted(names, key=lambda name: _rank(index, name)):
                is_free = index.facts[name].status in FREE_STATUSES
                if is_free and not readiness_error(self._plan, name, self._me):
                    self._released.discard(name)
                    self._passed.add(name)
                    return self._plan[name]
        return None

    def skip_options_of(self, item: PlanItem) -> None:
        """Leaves out the unstarted items that would wait for the same limit as `item`."""
        self._limited.add(options_text(item.options))

    def _candidates(self, index: ItemIndex, *, at_random: bool) -> Iterator[tuple[str, int]]:
        """Yields one item for each group of items with the same criteria, and the group's size."""
        yield from ((name, 1) for name in self._released)
        for criteria, members in index.claimable.groups.items():
            if criteria.options in self._limited:
                continue
            size = len(members)
            first = random.randrange(size) if at_random else 0
            for step in range(size):
                _, name = members[(first + step) % size]
                if name not in self._passed:
                    yield name, size
                    break


def _rank(index: ItemIndex, name: str) -> tuple[bool, int, bool]:
    facts = index.facts[name]
    may_wait_for_limit = facts.task_id and facts.criteria.options
    return (
        not facts.criteria.assignee,
        PRIORITIES.index(facts.criteria.priority),
        not may_wait_for_limit,
    )
