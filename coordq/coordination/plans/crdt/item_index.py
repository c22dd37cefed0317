"""Knows which items are ready, waiting or done, without reading the whole plan each time.

The index is built on first use. After that, an update reads only the items that have changed, and
regroups their direct dependents. The exception is a reopened item that has done dependents:
while there is one, an update also visits the done items that come after it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal, NamedTuple

from coordq.coordination.plans.crdt.dependents import reachable
from coordq.coordination.plans.crdt.item_state import ItemState
from coordq.coordination.plans.crdt.ordered_groups import Order, OrderedGroups
from coordq.coordination.plans.crdt.rework import was_reopened
from coordq.coordination.plans.tasks.model import ENDED_STATUSES

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.generation import PlanGeneration

type Stage = Literal["done", "dropped", "failed", "active", "waiting", "ready", "left_to_agents"]
"""What the driver can do with an item; see `PlanOutlook`.

A dropped item was cancelled on purpose before it started.
"""


class ClaimCriteria(NamedTuple):
    """The fields that decide who may claim an item, and how urgent it is."""

    priority: str
    assignee: str | None
    role: str | None
    capabilities: tuple[str, ...]
    options: str
    """The item's options as JSON, or "" if it has none."""


class ItemFacts(NamedTuple):
    """What the index has read from an item."""

    order: Order
    status: str
    task_id: str | None
    names_task: bool
    after: tuple[str, ...]
    was_reopened: bool
    has_tenant: bool
    criteria: ClaimCriteria

    @property
    def has_begun(self) -> bool:
        """Whether it is too late for the item to wait for other items."""
        is_free_claim = not self.names_task and self.status == "queued"
        return self.status in ENDED_STATUSES or (self.task_id is not None and not is_free_claim)


class ItemIndex:
    """The items of one generation in groups. Get it from `Replica.index`, and hold the lock."""

    def __init__(self, generation: PlanGeneration) -> None:
        self._generation = generation
        self.facts: dict[str, ItemFacts] = {}
        self._all = OrderedGroups[str]()
        self.by_status = OrderedGroups[str]()
        self.by_stage = OrderedGroups[Stage]()
        self.ready_by_priority = OrderedGroups[str]()
        self.claimable = OrderedGroups[ClaimCriteria]()
        """The items with the status todo that name no task, and wait for no other item."""
        self.unfinished = OrderedGroups[Literal["waiting", "other"]]()
        """The items that are neither done nor cancelled, by whether they cannot begin yet."""
        self.with_task_id: set[str] = set()
        self.with_tenant: set[str] = set()
        self._done: set[str] = set()
        self._reopened_inputs: dict[str, set[str]] = {}
        """For each done item that has any, its direct dependencies that were reopened."""
        self._outdated: set[str] = set()
        """The done items that come after a reopened item, directly or through other done items."""
        self._reopened_before: dict[str, set[str]] = {}
        """A cache of `_find_reopened`."""
        self.is_built = False
        """False before the first update, and after an interrupted one, as by Ctrl-C."""

    def update(self) -> None:
        """Takes in the items that have changed since the last call."""
        was_built = self.is_built
        self.is_built = False
        changed = self._generation.take_changed()
        names = changed if was_built else self._generation.names()
        affected = dict.fromkeys(name for name in names if "/" not in name)
        changed_inputs = [name for name in affected if self._read(name)]
        if was_built:
            affected |= dict.fromkeys(self._dependents(changed_inputs))
        for name in affected:
            self._note_reopened_inputs(name)
        has_outdated = self._outdated or self._reopened_inputs
        if has_outdated and (changed_inputs or not self._done.isdisjoint(affected)):
            affected |= dict.fromkeys(self._find_outdated())
        for name in affected:
            self._regroup(name)
        self.is_built = True

    @property
    def can_progress(self) -> bool:
        """Whether some item is under way, or could begin now."""
        return not self.by_stage.groups.keys().isdisjoint(("ready", "active", "left_to_agents"))

    def page(self, status: str, start: int, stop: int) -> list[str]:
        """Returns a slice of the items with a status, or of all items if `status` is ""."""
        return (self.by_status if status else self._all).names(status, start, stop)

    def blockers(self, name: str) -> list[str]:
        """Returns the items that an item must wait for.

        These are its direct dependencies that are not done, and any indirect dependencies that were
        done but have been reopened.
        """
        after = set(self.facts[name].after if name in self.facts else ())
        reopened = map(self._find_reopened, after & self._outdated)
        return sorted((after - self._done).union(*reopened) - {name})

    def waits_for(self, name: str) -> list[str]:
        """Returns the `blockers` of an item that has not begun, and otherwise nothing."""
        return self.blockers(name) if name in self.facts and not self.facts[name].has_begun else []

    def in_order(self, names: Iterable[str]) -> list[str]:
        """Sorts items in the order of the plan, and leaves out the items that do not exist."""
        return sorted(self.facts.keys() & names, key=lambda name: self.facts[name].order)

    def _read(self, name: str) -> bool:
        """Reads an item again. Returns whether the change matters to its dependents."""
        state = self._generation.item(name)
        old = self.facts.get(name)
        new = _facts_of(state, self._generation.order_of(name)) if state.exists else None
        if new:
            self.facts[name] = new
        elif old:
            del self.facts[name]
        _set_member(self._done, name, is_member=bool(new and new.status == "done"))
        _set_member(self.with_task_id, name, is_member=bool(new and new.task_id))
        _set_member(self.with_tenant, name, is_member=bool(new and new.has_tenant))
        return _as_input(old) != _as_input(new)

    def _dependents(self, names: Iterable[str]) -> list[str]:
        return [one for name in names for one in self._generation.dependents.dependents_of(name)]

    def _note_reopened_inputs(self, name: str) -> None:
        self._reopened_inputs.pop(name, None)
        if name not in self._done:
            return
        later = self.facts[name]
        # The item is done, but a dependency is not. Was that dependency reopened?
        # - If the item has a task, yes: the task could start only after the dependency was done.
        # - If not, the item may have been marked done by hand, so ask `was_reopened`.
        reopened = {
            other
            for other in set(later.after) - self._done
            if other in self.facts and (later.task_id or self.facts[other].was_reopened)
        }
        if reopened:
            self._reopened_inputs[name] = reopened

    def _find_outdated(self) -> list[str]:
        """Updates `_outdated`, and returns the items for which that may make a difference."""
        old = self._outdated
        later = reachable(
            self._reopened_inputs, lambda name: self._done.intersection(self._dependents([name]))
        )
        self._outdated = later.union(self._reopened_inputs)
        self._reopened_before = {}
        return [name for name in self._dependents(old | self._outdated) if name not in self._done]

    def _find_reopened(self, outdated: str) -> set[str]:
        """Returns the reopened items that a done item comes after."""
        if outdated not in self._reopened_before:
            earlier = reachable(
                [outdated], lambda name: self._outdated.intersection(self.facts[name].after)
            )
            inputs = (self._reopened_inputs.get(name, ()) for name in (outdated, *earlier))
            self._reopened_before[outdated] = set[str]().union(*inputs)
        return self._reopened_before[outdated]

    def _is_blocked(self, name: str, facts: ItemFacts) -> bool:
        """Returns `bool(self.blockers(name))`, but mostly without finding them."""
        if not self._done.issuperset(facts.after):
            return name not in facts.after or bool(self.blockers(name))
        if self._outdated.isdisjoint(facts.after):
            return False
        # In a cycle, the reopened item may be this very item, which does not wait for itself.
        has_done_dependent = not self._done.isdisjoint(self._dependents([name]))
        return not has_done_dependent or bool(self.blockers(name))

    def _regroup(self, name: str) -> None:
        """Puts an item into its groups."""
        facts = self.facts.get(name)
        if facts is None:
            for groups in (
                self._all,
                self.by_status,
                self.by_stage,
                self.ready_by_priority,
                self.claimable,
                self.unfinished,
            ):
                groups.put(name, (), None)
            return
        order = facts.order
        is_blocked = facts.status not in ENDED_STATUSES and self._is_blocked(name, facts)
        stage = _stage_of(facts, is_blocked=is_blocked)
        is_claimable = facts.status == "todo" and not facts.names_task and not is_blocked
        self._all.put(name, order, "")
        self.by_status.put(name, order, facts.status)
        self.by_stage.put(name, order, stage)
        self.ready_by_priority.put(
            name, order, facts.criteria.priority if stage == "ready" else None
        )
        self.claimable.put(name, order, facts.criteria if is_claimable else None)
        if facts.status in {"done", "cancelled"}:
            self.unfinished.put(name, order, None)
        else:
            is_waiting = is_blocked and not facts.has_begun
            self.unfinished.put(name, order, "waiting" if is_waiting else "other")


def options_text(options: object) -> str:
    """Returns an item's options as `ClaimCriteria` has them."""
    return json.dumps(options, sort_keys=True) if options else ""


def _facts_of(state: ItemState, order: Order) -> ItemFacts:
    options = state.value("options")
    criteria = ClaimCriteria(
        priority=state.value("priority", "normal"),
        assignee=state.value("assignee") if state.is_assigned else None,
        role=state.value("role"),
        capabilities=tuple(state.value("capabilities", ())),
        options=options_text(options),
    )
    return ItemFacts(
        order=order,
        status=state.value("status", "todo"),
        task_id=state.value("task_id"),
        names_task=state.value("task") is not None,
        after=tuple(state.value("after", ())),
        was_reopened=was_reopened(state),
        has_tenant=bool(options and options.get("tenant")),
        criteria=criteria,
    )


def _as_input(facts: ItemFacts | None) -> tuple[bool, bool] | None:
    return (facts.status == "done", facts.was_reopened) if facts else None


def _stage_of(facts: ItemFacts, *, is_blocked: bool) -> Stage:
    if facts.status == "done":
        return "done"
    if facts.status in ENDED_STATUSES:
        return "dropped" if facts.status == "cancelled" and facts.task_id is None else "failed"
    if facts.task_id is not None:
        return "active"
    if is_blocked:
        return "waiting"
    return "ready" if facts.status == "todo" and facts.names_task else "left_to_agents"


def _set_member(members: set[str], name: str, *, is_member: bool) -> None:
    if is_member:
        members.add(name)
    else:
        members.discard(name)
