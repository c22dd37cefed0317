"""The index of a plan's items always agrees with a computation from all items."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from coordq import PlanItem
from coordq.coordination.plans.crdt.dependents import reachable
from coordq.coordination.plans.crdt.replica import Replica
from coordq.coordination.plans.crdt.rework import was_reopened
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.tasks.claim_order import ClaimOrder
from coordq.coordination.plans.tasks.model import ENDED_STATUSES
from coordq.coordination.plans.tasks.outlook import classify_items
from coordq.coordination.plans.tasks.readiness import readiness_error, waiting_items
from coordq.errors import Conflict, NotFound, Refused
from coordq.work.claims.model import make_claimant
from coordq.work.tasks.options.table import PRIORITIES
from tests.coordination.plans.replicas import exchange, new_replica, trim

pytestmark = pytest.mark.integration

NAMES = "abcdefgh"
ADA = make_claimant("ada", role="dev", capabilities=["go"], names=None, queues=None, lease=60)
VALUES: dict[str, list[Any]] = {
    "status": ["todo", "todo", "done", "done", "done", "failed", "cancelled", "review"],
    "task": [None, None, "build"],
    "priority": list(PRIORITIES),
    "assignee": [None, "ada", "bob"],
    "role": [None, "dev", "ops"],
    "capabilities": [[], ["go"], ["rust"]],
    "options": [None, {"tenant": "acme"}, {"cost": 1}],
}


def edit_at_random(replica: Replica, random: Random) -> None:
    name = random.choice(NAMES)
    kind = random.choices(["remove", "after", "status", "field", "task"], [1, 6, 6, 4, 3])[0]
    with suppress(Conflict, NotFound, Refused):
        if kind == "remove":
            replica.plan.remove(name)
        elif kind == "after":
            after = set(random.sample(NAMES, random.randrange(3))) - {name}
            replica.plan.update({name: {"after": after}})
        elif kind == "task":
            task_id = f"t{random.randrange(1000)}"
            status = random.choice(["queued", "running", "done", "done", "failed", "cancelled"])
            with replica.acting_as(f"task:{task_id}"):
                replica.plan[name].update(task_id=task_id, status=status)
        else:
            field = "status" if kind == "status" else random.choice(list(VALUES))
            replica.plan.update({name: {field: random.choice(VALUES[field])}})


def all_blockers(replica: Replica, item: PlanItem) -> list[str]:
    plan = replica.plan
    done = {one.id for one in plan if one.status == "done"}
    blockers = set(item.after) - done
    for later in reachable([item.id], lambda name: done.intersection(plan[name].after)):
        for earlier in set(plan[later].after) - done:
            state = replica.generation.item(earlier)
            if state.exists and (plan[later].task_id or was_reopened(state)):
                blockers.add(earlier)
    return sorted(blockers - {item.id})


def stage_of(item: PlanItem, blockers: list[str], refused: dict[str, str]) -> str:
    if item.status == "done":
        return "done"
    if item.status == "cancelled" and item.task_id is None:
        return "dropped"
    if item.status in ENDED_STATUSES or item.id in refused:
        return "failed"
    if item.task_id:
        return "active"
    if blockers:
        return "waiting"
    return "ready" if item.status == "todo" and item.task else "left_to_agents"


def check_outlook(plan: PlanView, blockers: dict[str, list[str]], refused: dict[str, str]) -> None:
    outlook = classify_items(plan, refused)
    stages = {item.id: stage_of(item, blockers[item.id], refused) for item in plan}
    at_end = () if outlook.can_progress else ("done", "waiting")
    for stage in ("ready", "active", "left_to_agents", "failed", *at_end):
        assert list(getattr(outlook, stage)) == [name for name in stages if stages[name] == stage]
    assert (outlook.done_count, outlook.total) == (Counter(stages.values())["done"], len(stages))


def check_claim_order(plan: PlanView) -> None:
    todo = (item for item in plan if item.status == "todo")
    free = [item for item in todo if not readiness_error(plan, item.id, ADA)]

    def urgency(item: PlanItem) -> tuple[bool, int]:
        return not item.is_assigned, PRIORITIES.index(item.priority)

    free.sort(key=urgency)
    for at_random in (False, True):
        order = ClaimOrder(plan, ADA, {})
        taken = []
        while item := order.take(at_random=at_random):
            taken.append(item)
        assert set(taken) == set(free)
        assert list(map(urgency, taken)) == list(map(urgency, free))
        assert at_random or taken == free or any(item.task_id for item in free)


def check_cycles(replica: Replica) -> None:
    inputs_of = replica.generation.dependents.inputs_of
    earlier = {name: reachable([name], inputs_of) for name in NAMES}
    groups = {tuple(sorted(one for one in earlier[name] if name in earlier[one])) for name in NAMES}
    found = [one.kept for one in replica.conflicts() if one.kind == "dependency-cycle"]
    assert sorted(map(tuple, found)) == sorted(groups - {()})


def check(replica: Replica, random: Random) -> None:
    plan, index = replica.plan, replica.index
    blockers = {item.id: all_blockers(replica, item) for item in plan}
    assert {name: index.blockers(name) for name in blockers} == blockers
    assert index.page("", 0, len(NAMES)) == plan.ids()
    assert index.can_progress == classify_items(plan, {}).can_progress
    counts = Counter(item.status for item in plan)
    assert list(index.by_status.counts().items()) == list(counts.items())
    assert index.with_task_id == {item.id for item in plan if item.task_id}
    assert index.with_tenant == {item.id for item in plan if item.options.get("tenant")}
    waiting = {
        item.id: blockers[item.id]
        for item in plan
        if blockers[item.id] and item.status not in ENDED_STATUSES
        if not item.task_id or (item.status == "queued" and not item.task)
    }
    assert list(waiting_items(plan).items()) == list(waiting.items())
    left = [item.id for item in plan if item.status not in {"done", "cancelled"}]
    assert index.unfinished.names("other") == [name for name in left if name not in waiting]
    for priority in PRIORITIES:
        ready = [name for name in index.by_stage.names("ready") if plan[name].priority == priority]
        assert index.ready_by_priority.names(priority) == ready
    check_outlook(plan, blockers, {})
    check_outlook(plan, blockers, {random.choice(NAMES): "invalid"})
    check_claim_order(plan)
    check_cycles(replica)


@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(one, marks=pytest.mark.long) for one in range(5, 20))]
)
def test_the_index_follows_edits_merges_and_trims(seed: int) -> None:
    """Two writers edit concurrently, so cycles and items that were added twice occur too."""
    random = Random(seed)
    replicas = new_replica("ada"), new_replica("bob")
    for _ in range(200):
        replica = random.choice(replicas)
        for _ in range(random.randint(1, 3)):
            edit_at_random(replica, random)
        if random.random() < 0.15:
            exchange(*replicas)
        elif random.random() < 0.02:
            trim(*replicas)
        check(replica, random)


def test_a_reopened_item_in_a_cycle_does_not_wait_for_itself() -> None:
    ada, bob = new_replica("ada"), new_replica("bob")
    ada.plan.update({"a": {"status": "done"}, "b": {"status": "done"}})
    exchange(ada, bob)
    ada.plan["a"].update(after=["b"], status="todo")
    bob.plan["b"].update(after=["a"])
    exchange(ada, bob)

    check(ada, Random(0))
    assert classify_items(ada.plan, {}).left_to_agents == ["a"]
