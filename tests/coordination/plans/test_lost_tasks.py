"""A failover loses the tasks of items, while an open replica restores the edits that name them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coordq import Agent, Context, Plan
from coordq.testing import InProcessWorker
from tests.coordination.plans.plan_fleet import PlanFleet
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


agent = Agent("team")


@agent.task
async def build(ctx: Context) -> str:
    """An item."""
    return ctx.idempotency_key


def finish(fleet: PlanFleet, plan: Plan, item: str) -> None:
    """Runs an item without a worker."""
    plan.start(item)
    claim = fleet.client.tasks.claim(me="ada", names=["build"])
    assert claim is not None
    claim.finish("lost")
    plan.refresh()


def fail_over(plan: Plan, roll_back: Callable[[], object]) -> None:
    """Loses writes. The replica sends its edits again, and leaves before it looks at the tasks."""
    plan.go_offline()
    roll_back()
    plan.go_online()
    plan.sync()
    plan.close()


@pytest.mark.parametrize("status", ["queued", "done"])
def test_a_running_plan_starts_lost_tasks_again(fleet: PlanFleet, status: str) -> None:
    """It would wait for ever for the one, and return an id without a result for the other."""
    plan = fleet.open("ada")
    plan.add("a", task="build")
    plan.sync()
    handle = fleet.client.plans.run("p")
    roll_back = fleet.save("*")
    plan.start("a")
    if status == "done":
        finish(fleet, plan, "a")
    assert plan["a"].status == status
    fail_over(plan, roll_back)

    with InProcessWorker(fleet.client, agent):
        tasks = handle.result(50)

    assert fleet.client.tasks.result(tasks["a"]) != "lost"


def test_a_lost_claim_goes_to_the_next_agent(fleet: PlanFleet) -> None:
    """It has no lease that could expire."""
    plan = fleet.open("ada")
    plan.add("a")
    plan.sync()
    roll_back = fleet.save("*")
    assert plan.claim()
    fail_over(plan, roll_back)

    assert fleet.open("bob").claim()


def test_an_open_plan_notices_a_lost_outcome(fleet: PlanFleet) -> None:
    """It had stopped following the task, which was done."""
    plan = fleet.open("ada")
    plan.add("a", task="build")
    plan.start("a")
    roll_back = fleet.save("*")
    finish(fleet, plan, "a")
    plan.refresh()
    roll_back()

    plan.refresh()

    assert plan["a"].status == "queued"


def test_detached_items_and_earlier_work_stay_done(fleet: PlanFleet) -> None:
    """Neither has a task in Redis."""
    plan = fleet.open("ada")
    plan.update({"earlier": {"task": "build"}, "detached": {"task": "build"}})
    plan.sync()
    roll_back = fleet.save("*")
    finish(fleet, plan, "earlier")
    plan.refresh()
    fail_over(plan, roll_back)
    handle = fleet.client.plans.run("p")
    plan = fleet.open("bob")
    finish(fleet, plan, "detached")
    plan.detach("detached")

    with InProcessWorker(fleet.client, agent):
        handle.result(50)

    assert fleet.client.tasks.children(handle.id) == {}


def test_starting_an_item_does_not_reopen_the_earlier_work_before_it(fleet: PlanFleet) -> None:
    """A plan that was restored to an empty Redis would start over, one item after the other."""
    plan = fleet.open("ada")
    plan.update({"earlier": {"task": "build"}, "next": {"task": "build", "after": ["earlier"]}})
    plan.sync()
    roll_back = fleet.save("*")
    finish(fleet, plan, "earlier")
    fail_over(plan, roll_back)
    plan = fleet.open("bob")

    plan.start("next")

    assert (plan["earlier"].status, plan["next"].status) == ("done", "queued")


def test_a_repeated_start_has_the_same_idempotency_key(fleet: PlanFleet) -> None:
    """Other systems can then refuse the second effect."""
    with fleet.open("ada") as plan:
        plan.add("a", task="build")
    handle = fleet.client.plans.run("p")
    roll_back = fleet.save("*")
    keys = set()

    for _ in range(2):
        with InProcessWorker(fleet.client, agent):
            fleet.client.tasks.result(handle.id, timeout=50)
        (child,) = fleet.client.tasks.children(handle.id).values()
        keys.add(fleet.client.tasks.result(child))
        roll_back()

    assert len(keys) == 1


@pytest.mark.long
def test_an_item_waits_for_the_task_before_it_whatever_an_edit_says(fleet: PlanFleet) -> None:
    """After a failover, replicas restore "done" for a task that has to be repeated."""
    plan = fleet.open("ada")
    plan.update({"first": {"task": "unserved"}, "next": {"task": "build", "after": ["first"]}})
    task = plan.start("first")
    handle = fleet.client.plans.run("p")

    with InProcessWorker(fleet.client, agent):
        wait_until(lambda: handle.describe().progress)
        for _ in range(500):
            with plan._replica.acting_as(f"task:{task.id}"):  # an agent's edit would be rejected
                plan["first"].update(status="running")
                plan["first"].update(status="done")
            plan.sync()
        assert fleet.client.tasks.children(handle.id) == {}

        claim = fleet.client.tasks.claim(me="ada", names=["unserved"])
        assert claim is not None
        claim.finish(None)
        assert set(handle.result(50)) == {"first", "next"}
