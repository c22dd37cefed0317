"""A reopened item runs again, and no edit of a started item is ignored silently."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Plan
from coordq.coordination.plans.tasks._sync.item_tasks import ItemTasks
from coordq.coordination.plans.tasks.model import ItemStart, PlanReorderedError
from coordq.errors import Conflict
from tests.coordination.plans.plan_fleet import PlanFleet
from tests.fixtures.commands import Shell, end

pytestmark = pytest.mark.integration


@pytest.fixture
def ada(fleet: PlanFleet) -> Plan:
    """A plan with a chain of three items."""
    plan = fleet.open("ada")
    plan.add("draft", task="write", args={"round": 0})
    plan.add("review", task="review", after=["draft"])
    plan.add("ship", task="ship", after=["review"])
    plan.sync()
    return plan


def do(fleet: PlanFleet, plan: Plan, item: str) -> Any:
    """Starts an item if necessary, finishes its task, and returns the task's arguments."""
    plan.start(item)
    task = fleet.client.tasks.claim(me="eve")
    assert task
    task.finish()
    plan.refresh()
    return task.args


@pytest.mark.parametrize("state", ["succeeded", "failed", "cancelled"])
def test_a_reopened_item_runs_with_its_current_arguments(
    fleet: PlanFleet, ada: Plan, state: str
) -> None:
    """There are more rounds than the item remembers tasks."""
    end(fleet.client, ada.start("draft").id, state)
    for number in range(1, 9):
        with fleet.open("bob") as bob:
            bob["draft"].update(status="todo")
            bob["draft"].update(args={"round": number})
        shown = fleet.client.plans.get("p")["draft"]
        assert (shown.status, shown.task_id, shown.progress) == ("todo", None, 0)
        assert do(fleet, ada, "draft") == {"round": number}
    assert not ada.start("draft").created


def test_indirect_dependents_wait_for_the_new_task(fleet: PlanFleet, ada: Plan) -> None:
    """The review in between stays done, and `plan show` names the cause."""
    do(fleet, ada, "draft")
    do(fleet, ada, "review")
    ada["draft"].update(status="todo")

    with pytest.raises(Conflict, match=r"draft \(todo\)"):
        ada.start("ship")
    shell = Shell(fleet.url, fleet.namespace)
    assert "draft (todo)" in shell("plan", "show", "p").stdout
    assert shell.json("plan", "show", "p")["waits_for"] == {"ship": ["draft"]}
    assert shell.json("plan", "show", "p", "ship")["waits_for"] == ["draft"]
    do(fleet, ada, "draft")
    assert not ada.start("review").created
    assert ada.start("ship").created


def test_items_without_tasks_block_indirectly_only_when_reopened(fleet: PlanFleet) -> None:
    """Setting an item to done skips the items before it."""
    plan = fleet.open("ada")
    plan.update({"a": {}, "b": {"after": "a", "status": "done"}, "c": {"after": "b"}})
    claim = plan.claim("c")
    assert claim
    claim.release()
    plan.refresh()
    plan["a"].update(status="done")
    plan["a"].update(status="todo")

    with pytest.raises(Conflict, match=r"a \(todo\)"):
        plan.claim("c")


@pytest.mark.parametrize("trim", [False, True])
def test_a_late_copy_of_the_outcome_does_not_undo_a_reopening(
    fleet: PlanFleet, ada: Plan, *, trim: bool
) -> None:
    """The other replica has made more edits, so its status wins the merge."""
    ada.start("draft")
    bob = fleet.open("bob")
    bob.go_offline()
    bob["draft"].update(status="todo")
    for _ in range(20):
        ada.counter("ticks").add()
    do(fleet, ada, "draft")
    if trim:
        ada.trim()
    bob.go_online()

    assert bob["draft"].status == "todo"
    assert ada.start("draft").created
    assert not ada.conflicts()


def test_two_reopenings_of_one_task_make_one_new_task(fleet: PlanFleet, ada: Plan) -> None:
    """The second reopening arrives after the new task has ended."""
    do(fleet, ada, "draft")
    bob = fleet.open("bob")
    bob.go_offline()
    for _ in range(20):
        bob.counter("ticks").add()
    for plan in (ada, bob):
        plan["draft"].update(status="todo")
    do(fleet, ada, "draft")
    bob.go_online()

    assert not bob.start("draft").created
    assert bob["draft"].status == "done"


def test_an_unfinished_task_ends_before_the_new_one_starts(fleet: PlanFleet, ada: Plan) -> None:
    """The item is never done in between."""
    ada.start("draft")
    ada["draft"].update(status="todo", args={"round": 1})

    assert not ada.start("draft").created
    assert do(fleet, ada, "draft") == {"round": 0}
    assert ada["draft"].status == "todo"
    assert do(fleet, ada, "draft") == {"round": 1}
    assert not ada.conflicts()


@pytest.mark.parametrize("method", ["finish", "release"])
def test_a_reopened_item_is_claimed_with_its_new_arguments(fleet: PlanFleet, method: str) -> None:
    """Others cannot reopen an item while an agent holds its claim."""
    plan = fleet.open("ada")
    item = plan.add("a")
    first = plan.claim()
    with pytest.raises(Conflict, match="cancel that task"):
        fleet.open("bob")["a"].update(status="todo")
    getattr(first, method)()
    plan.refresh()
    item.update(status="todo", args={"round": 1})

    second = plan.claim()
    assert second
    assert second.args["round"] == 1


EDITS = [{"args": {"round": 1}}, {"task": "other"}, {"options": {"queue": "q"}}, {"after": ["x"]}]


@pytest.mark.parametrize("edit", EDITS, ids=str)
def test_the_work_of_a_finished_item_cannot_change(fleet: PlanFleet, ada: Plan, edit: Any) -> None:
    """The rest of the edit is rejected too."""
    do(fleet, ada, "draft")
    with pytest.raises(Conflict, match="status to todo"):
        ada.update({"x": {}, "draft": edit})
    assert "x" not in ada


@pytest.mark.parametrize("edit", EDITS, ids=str)
def test_an_edit_that_races_with_the_start_is_a_conflict(
    fleet: PlanFleet, ada: Plan, edit: Any
) -> None:
    """Replicas and copies all report it, and only once."""
    bob = fleet.open("bob")
    bob.go_offline()
    bob["draft"].update(**edit)
    do(fleet, ada, "draft")
    bob.close()

    for (found,) in (fleet.client.plans.get("p").all_conflicts(), ada.conflicts()):
        assert (found.kind, found.lost_by, {found.field: found.lost}) == ("late-edit", "bob", edit)


def test_a_failed_item_can_be_set_to_done(fleet: PlanFleet, ada: Plan) -> None:
    """The items after it can then start."""
    end(fleet.client, ada.start("draft").id, "failed")
    ada.refresh()
    ada["draft"].update(status="done")
    assert ada.start("review").created


def test_a_slow_start_does_not_overtake_a_reopening(fleet: PlanFleet, ada: Plan) -> None:
    """The start was prepared while the draft was done."""
    do(fleet, ada, "draft")
    tasks = ItemTasks(fleet.engine, "p", 0)
    slow = ItemStart("review", ada.history("review")[0].edit, order_version=tasks.order_version())
    ada["draft"].update(status="todo")
    ada.sync()

    with pytest.raises(PlanReorderedError):
        tasks.start_task(slow, tasks.task_request("review", None, {}))
