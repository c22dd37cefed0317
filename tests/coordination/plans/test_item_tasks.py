"""A task belongs to one incarnation of an item, and an item without a task has one claimant."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from typing import Any

import pytest

import coordq
from coordq import Plan
from coordq.coordination.plans.tasks._sync.item_tasks import ItemTasks
from coordq.coordination.plans.tasks.model import ItemStart
from coordq.engine import scripts
from coordq.errors import Conflict, RedisFull, StaleClaim, TaskCancelled
from tests.coordination.plans.plan_fleet import PlanFleet, make_cycle, settle
from tests.fixtures.commands import Shell
from tests.raising import raises_code
from tests.servers import Server

pytestmark = pytest.mark.integration


def finish_next(fleet: PlanFleet) -> None:
    """Claims the next task, and finishes it."""
    task = fleet.client.tasks.claim(me="eve")
    assert task
    task.finish()


def claimed(plan: Plan, **options: Any) -> coordq.ClaimedTask:
    """The claim of the item "a"."""
    claim = plan.claim("a", **options)
    assert claim
    return claim


@pytest.mark.parametrize("between", ["nothing", "sync", "trim"])
def test_an_item_that_is_added_again_runs_again(fleet: PlanFleet, between: str) -> None:
    """Also when it has the same fields, and a trim has dropped the removal."""
    ada = fleet.open("ada")
    first = ada.start(ada.add("a", task="t"))
    finish_next(fleet)
    ada.refresh()
    ada.remove("a")
    getattr(ada, between, lambda: None)()
    ada.add("a", task="t")
    ada.add("b", task="t", after=["a"])
    ada.refresh()

    assert (ada["a"].status, ada["a"].task_id) == ("todo", None)
    with pytest.raises(Conflict, match="comes after a"):
        ada.start("b")
    second = fleet.open("bob").start("a")
    assert (second.created, ada.start("a").id) == (True, second.id)
    assert second.id != first.id


def test_removing_an_item_does_not_block_those_that_were_added_with_it(fleet: PlanFleet) -> None:
    """One edit has added all of them, so its id alone does not identify an item."""
    ada = fleet.open("ada")
    ada.update({"a": {"task": "t"}, "b": {"task": "t"}, "c": {}})
    ada.start("a")
    ada.remove("a")
    ada.sync()
    ada.refresh()

    assert ada.start("b").created
    assert ada.claim("c")


def test_the_outcome_of_an_old_task_does_not_reach_the_new_item(fleet: PlanFleet) -> None:
    """Another replica copies it into the old item while the new one is still unsent."""
    ada, bob = fleet.open("ada"), fleet.open("bob")
    ada.start(ada.add("a", task="t"))
    ada.go_offline()
    ada.remove("a")
    ada.add("a", task="t")
    for _ in range(20):
        bob.counter("ticks").add()
    finish_next(fleet)
    bob.refresh()
    ada.go_online()

    assert settle(ada, bob)["a"].status == "todo"
    assert bob.start("a").created
    assert not ada.conflicts()


@pytest.mark.parametrize("starter", [0, 1])
def test_an_item_that_two_agents_add_has_one_task(fleet: PlanFleet, starter: int) -> None:
    """The second addition arrives after the start, and a trim follows."""
    team = [fleet.open("ada"), fleet.open("bob")]
    first, late = team[starter], team[1 - starter]
    late.go_offline()
    late.counter("ticks").add(starter)
    for plan in team:
        plan.add("a", task="t")
    task_id = first.start("a").id
    late.go_online()
    late.trim()

    assert {plan.start("a").id for plan in (*team, fleet.open("cy"))} == {task_id}


@pytest.mark.parametrize("added_again", [False, True])
def test_a_removal_that_redis_refuses_leaves_the_task(
    new_server: Callable[..., Server], *, added_again: bool
) -> None:
    """For all other agents the item is still there."""
    server = new_server()
    with PlanFleet(server.url, "full") as fleet:
        ada = fleet.open("ada")
        task_id = ada.start(ada.add("a", task="t")).id
        server.ask("CONFIG", "SET", "maxmemory", 1)
        ada.remove("a")
        if added_again:
            ada.add("a", task="t")
        ada.refresh()
        with pytest.raises(RedisFull):
            ada.close()
        server.ask("CONFIG", "SET", "maxmemory", 0)

        assert fleet.open("bob").start("a").id == task_id


def test_a_slow_start_of_a_removed_item_is_refused(fleet: PlanFleet) -> None:
    """It was prepared before another agent started and removed the item."""
    ada, tasks = fleet.open("ada"), ItemTasks(fleet.engine, "p", 0)
    ada.start(ada.add("a", task="t"))
    slow = ItemStart("a", ada.history("a")[0].edit)
    ada.remove("a")
    ada.sync()
    ada.refresh()

    with raises_code("plan-item-not-found"):
        tasks.start_task(slow, tasks.task_request("t", None, {}))
    assert len(fleet.client.tasks.list()) == 1


@pytest.mark.parametrize("status", ["done", "failed", "cancelled"])
@pytest.mark.parametrize(("method", "task"), [("start", "t"), ("claim", None)])
def test_an_item_that_has_ended_needs_again(
    fleet: PlanFleet, method: str, task: str | None, status: str
) -> None:
    """The replica that is refused has not heard of the end before."""
    ada = fleet.open("ada")
    begin = getattr(fleet.open("bob"), method)
    ada.add("a", task=task, status=status)
    ada.sync()

    with pytest.raises(Conflict, match=f"status {status}"):
        begin("a")
    assert not fleet.client.tasks.list()
    assert begin("a", again=True).id == settle(ada, begin.__self__)["a"].task_id


@pytest.mark.parametrize("status", ["failed", "cancelled"])
@pytest.mark.parametrize(("method", "task"), [("start", "t"), ("claim", None)])
def test_an_item_waits_for_an_earlier_one_that_has_ended_undone(
    fleet: PlanFleet, method: str, task: str | None, status: str
) -> None:
    """A deployment must not follow tests that have failed."""
    ada = fleet.open("ada")
    ada.add("build", status="done")
    ada.add("test", status=status)
    ada.add("deploy", task=task, after=["build", "test"])

    with pytest.raises(Conflict, match=rf"comes after test \({status}\):"):
        getattr(ada, method)("deploy")
    assert not fleet.client.tasks.list()


def test_a_start_names_the_cycle_that_prevents_it(fleet: PlanFleet) -> None:
    """Waiting would not help, so it is no Conflict."""
    ada = fleet.open("ada")
    ada.update({"a": {"task": "t"}, "b": {}})
    ada.sync()
    make_cycle(fleet.client, "p", "a", "b")

    for begin, item in ((ada.start, "a"), (ada.claim, "b")):
        with raises_code("dependency-cycle", match="a, b wait for each other"):
            begin(item)
    assert [one.kind for one in fleet.open("bob").conflicts()] == ["dependency-cycle"]


@pytest.mark.quick
def test_exactly_one_agent_claims_an_item(fleet: PlanFleet) -> None:
    """They race for a new item, and again after it was released."""
    team = [fleet.open(f"agent-{number}") for number in range(4)]
    team[0].add("a", title="Review the design")
    team[0].sync()
    barrier = Barrier(len(team))

    def claim(plan: Plan) -> Any:
        barrier.wait()
        return plan.claim("a")

    for end in ("release", "finish"):
        with ThreadPoolExecutor(len(team)) as pool:
            (won,) = filter(None, pool.map(claim, team))
        item = settle(*team)["a"]
        team[-1].refresh()
        assert (item.status, item.assignee) == ("running", won.me)
        assert fleet.client.tasks.claim(me="eve") is None
        getattr(fleet.client.tasks.claimed(won.token), end)()
    with pytest.raises(Conflict, match="status done"):
        team[0].claim("a")
    assert not team[0].conflicts()


def test_an_expired_claim_goes_to_the_next_agent(fleet: PlanFleet) -> None:
    """No worker or supervisor runs, and the first agent can no longer finish."""
    ada, bob = fleet.open("ada"), fleet.open("bob")
    ada.add("a")
    first = claimed(ada, lease=600)
    assert bob.claim("a") is None
    for lease in fleet.redis.zrange(f"{fleet.root}lease", 0, -1):
        fleet.redis.zadd(f"{fleet.root}lease", {lease: 1})

    second = claimed(bob)

    assert (bob["a"].assignee, second.args) == ("bob", {"plan": "p", "item": "a"})
    with pytest.raises(StaleClaim):
        first.finish()
    second.fail("not yet", delay=0)
    claimed(ada).finish()


@pytest.mark.parametrize("method", ["remove", "detach"])
def test_a_claim_ends_with_its_item(fleet: PlanFleet, method: str) -> None:
    """Otherwise two agents could hold what looks like the same item."""
    ada = fleet.open("ada")
    ada.add("a")
    claim = claimed(ada)
    getattr(ada, method)("a")
    ada.sync()
    ada.refresh()

    with pytest.raises(TaskCancelled):
        claim.beat()


def test_a_claim_that_cannot_be_made_enqueues_nothing(fleet: PlanFleet) -> None:
    """Each has an error of its own."""
    ada = fleet.open("ada")
    for code, item, lease in (
        ("invalid-plan-edit", ada.add("a", task="t"), 60),
        ("conflict", ada.add("b", after=["a"]), 60),
        ("invalid-time", ada.add("c"), 0),
        ("plan-item-not-found", "d", 60),
    ):
        with raises_code(code):
            ada.claim(item, lease=lease)

    assert not fleet.client.tasks.list()


@pytest.mark.parametrize("status", ["done", "cancelled"])
def test_a_released_item_can_be_ended_by_hand(fleet: PlanFleet, status: str) -> None:
    """The claim that nobody holds must not open it again."""
    ada, bob = fleet.open("ada"), fleet.open("bob")
    ada.add("a")
    claimed(ada).release()
    ada.refresh()
    ada["a"].update(status=status)
    ada.sync()

    with pytest.raises(Conflict, match=f"status {status}"):
        bob.claim("a")
    claimed(bob, again=True)
    assert bob["a"].status == "running"


def test_nobody_is_told_to_start_a_worker_for_a_released_item(
    client: coordq.Client, shell: Shell
) -> None:
    """A worker for that queue is just what the guide warns of."""
    with client.plans.open("release", me="ada") as plan:
        plan.add("a")
        (claim := claimed(plan)).release()

    assert "waits for an agent to claim" in client.tasks.why(claim.id)
    report = shell("doctor").output
    assert "queues" in report
    assert "plan-item" not in report


def test_a_claim_uses_the_role_and_capabilities_in_the_registry(fleet: PlanFleet) -> None:
    """Or the agent that was recommended for an item would silently not get it."""
    fleet.client.agents.register("ada", role="dev", capabilities=["sql"])
    ada, unregistered = fleet.open("ada"), fleet.open("bob")
    ada.add("a", role="dev", capabilities=["sql"])
    ada.sync()

    assert unregistered.claim() is None
    assert ada.claim(role="dev") is None  # what is given replaces the whole profile
    assert ada.claim() is not None


def test_without_an_item_the_most_urgent_free_one_that_fits_is_claimed(fleet: PlanFleet) -> None:
    """Each of the others has one reason to be left out; an expired claim is free again."""
    ada, bob = fleet.open("ada"), fleet.open("bob")
    ada.update(
        {
            "low": {"priority": "low"},
            "job": {"task": "t"},
            "old": {"status": "done"},
            "odd": {"status": "pending"},
            "late": {"after": ["low"]},
            "rust": {"capabilities": ["python", "rust"]},
            "boss": {"role": "lead"},
            "mine": {"role": "dev", "capabilities": ["python"], "after": ["old"]},
            "high": {"priority": "high"},
        }
    )
    ada.sync()

    def claim_all() -> list[coordq.ClaimedTask]:
        return list(iter(lambda: bob.claim(role="dev", capabilities=["python"]), None))

    first = claim_all()
    assert [one.args["item"] for one in first] == ["high", "mine", "low"]
    first[0].fail("later", delay=3600)
    fleet.redis.zadd(f"{fleet.root}lease", {first[2].claim.key: 1})
    assert [one.args["item"] for one in claim_all()] == ["low"]


def test_an_item_is_not_given_to_an_agent_that_lacks_what_it_needs(fleet: PlanFleet) -> None:
    """Neither by its id, nor through the queue that holds it after a release."""
    ada = fleet.open("ada")
    ada.add("a", role="dev", capabilities=["python", "rust"])
    claimed(ada, role="dev", capabilities=["python", "rust", "go"]).release()

    with pytest.raises(Conflict, match="needs the role dev"):
        ada.claim("a", capabilities=["python", "rust"])
    with pytest.raises(Conflict, match="needs the capability rust"):
        ada.claim("a", role="dev", capabilities=["python"])
    with raises_code("invalid-option", match="through their plan"):
        fleet.client.tasks.claim(me="eve", queues=["default", "plan-items"])


def test_items_that_others_hold_cost_a_claim_no_calls(fleet: PlanFleet) -> None:
    """Every idle agent asks twice a second."""
    ada = fleet.open("ada")
    ada.update({f"item-{number}": {} for number in range(3)})
    assert len(list(iter(ada.claim, None))) == 3

    with fleet.redis.monitor() as monitor:
        assert ada.claim() is None
        fleet.redis.echo("the-end")
        seen = ""
        while "the-end" not in seen:
            seen += str(monitor.connection.read_response())

    assert scripts.load("plan_tasks/get").sha in seen
    assert scripts.load("tasks/claim_one").sha not in seen


def test_the_token_of_another_agent_is_refused_and_renews_nothing(fleet: PlanFleet) -> None:
    """Its holder can still repeat a release, after which the task has no holder."""
    ada, tasks = fleet.open("ada"), fleet.client.tasks
    ada.add("a")
    claim = claimed(ada, lease=3600)

    with raises_code("permission-denied"):
        tasks.claimed(claim.claim.key, me="bob")

    assert (tasks.get(claim.id).lease_left_ms or 0) > 1_000_000
    for _ in range(2):
        tasks.claimed(claim.token, me="ada").release()


@pytest.mark.quick
def test_an_item_with_an_assignee_is_left_to_that_agent_who_takes_it_first(
    fleet: PlanFleet,
) -> None:
    """Even before a more urgent one."""
    ada = fleet.open("ada")
    ada.update(
        {"urgent": {"priority": "high"}, "bobs": {"assignee": "bob"}, "own": {"assignee": "ada"}}
    )

    assert [claim.args["item"] for claim in iter(ada.claim, None)] == ["own", "urgent"]
    with raises_code("invalid-option", match="needs an item"):
        ada.claim(again=True)


def test_an_item_that_workers_run_cannot_be_claimed(fleet: PlanFleet) -> None:
    """Nor while it still has such a task. Once that has ended, `again` replaces it."""
    ada = fleet.open("ada")
    ada.add("unstarted", task="t")
    ada.add("a", task="t")
    ada.sync()
    bob = fleet.open("bob")
    bob.go_offline()  # or it would know of the task, and refuse the edit
    ada.start("a")
    bob["a"].update(task=None)
    bob.go_online()
    for item in ("unstarted", "a"):
        with raises_code("invalid-plan-edit", match="cannot be claimed"):
            ada.claim(item)

    finish_next(fleet)

    assert claimed(ada, again=True).args["item"] == "a"


def test_a_cycle_is_named_only_where_it_is_the_obstacle(fleet: PlanFleet) -> None:
    """An item behind it just waits, and one in it that has ended needs `again` first."""
    ada = fleet.open("ada")
    ada.update({"a": {"status": "failed"}, "b": {}, "c": {"after": ["b"]}})
    ada.sync()
    make_cycle(fleet.client, "p", "a", "b")

    for item, reason in (("a", "has the status failed"), ("c", "comes after b")):
        with pytest.raises(Conflict, match=reason):
            ada.claim(item)


def test_a_task_that_was_retried_meanwhile_is_not_replaced(fleet: PlanFleet) -> None:
    """The agent saw it failed. The item follows it again, and no second task is made."""
    ada, tasks = fleet.open("ada"), ItemTasks(fleet.engine, "p", 0)
    handle = ada.start(ada.add("a", options={"max_attempts": 1}, task="t"))
    claim = fleet.client.tasks.claim(me="eve")
    assert claim
    claim.fail("broken")
    ada.refresh()
    assert ada["a"].status == "failed"
    slow = ItemStart("a", ada.history("a")[0].edit, replaces=handle.id)

    fleet.client.tasks.retry(handle.id)
    result = tasks.start_task(slow, tasks.task_request("t", None, {}))

    assert (result.id, result.created) == (handle.id, False)
    ada.refresh()
    assert ada["a"].status == "queued"


def test_a_slow_start_in_a_deleted_plan_is_refused(fleet: PlanFleet) -> None:
    """Nothing would ever remove its entry."""
    tasks = ItemTasks(fleet.engine, "p", 0)

    with raises_code("plan-not-found", match="was deleted"):
        tasks.start_task(ItemStart("a", "w#1"), tasks.task_request("t", None, {}))
    assert not fleet.client.tasks.list()


def test_all_tasks_are_found_across_pages(
    fleet: PlanFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica that opens later follows each of them."""
    monkeypatch.setattr("coordq.coordination.plans.tasks._sync.item_tasks.PAGE", 2)
    ada = fleet.open("ada")
    for item in "abc":
        ada.start(ada.add(item, task="t"))

    assert ItemTasks(fleet.engine, "p", 0).started_after(0)[0] == ["a", "b", "c"]
