"""One edit sends work back, and a lead can wait for what happens to the items."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Plan
from coordq.errors import Conflict, InvalidInput, NotFound, Refused
from coordq.testing import InProcessWorker
from tests.coordination.plans.plan_fleet import PlanFleet, do_the_rest, settle, take
from tests.fixtures.commands import Shell

pytestmark = pytest.mark.integration


def events(fleet: PlanFleet, after: str) -> list[str]:
    news = fleet.client.plans.wait("p", after=after, timeout=0)
    return [f"{event.item} {event.kind} {event.agent}".strip() for event in news.events]


@pytest.mark.parametrize("end", ["finish", "release", "fail", "die"])
def test_a_reviewer_only_reopens_the_build(fleet: PlanFleet, ada: Plan, end: str) -> None:
    """However the review ends, it is repeated exactly once, after the build and the test."""
    rita = fleet.open("rita")
    review = take(rita)

    assert rita["build"].update(status="todo", reason="No test") == []
    if end == "die":
        rita.sync()
        review.beat(0.1)
        assert fleet.client.plans.wait("p", timeout=60).events
    else:
        getattr(review, end)(*["broken"] * (end == "fail"))

    assert do_the_rest(ada) == ["build", "test", "review", "merge"]
    assert [item.round for item in ada] == [2, 2, 2, 1]


@pytest.mark.long
@pytest.mark.usefixtures("ada")
def test_the_next_claimant_gets_the_earlier_work_and_the_reason(fleet: PlanFleet) -> None:
    """There are more rounds than an item remembers tasks, all with the same reason."""
    rita, bob = fleet.open("rita"), fleet.open("bob")
    earlier = {"agent": "ada", "note": "on branch ada", "result": "commit 1"}
    for number in range(2, 10):
        review = take(rita, "review")
        earlier["task_id"] = str(rita["build"].task_id)
        rita["build"].update(status="todo", reason="No test")
        review.finish("rejected")

        build = take(bob)

        assert build.predecessor() == {"round": number, "reason": "No test", "earlier": earlier}
        build.finish(f"commit {number}")
        earlier = {"agent": "bob", "result": f"commit {number}"}
        test = take(bob)
        assert test.predecessor()["reason"] == "rita has sent build back."
        test.finish()


def test_somebody_else_is_told_what_will_not_be_repeated(fleet: PlanFleet, ada: Plan) -> None:
    """The old reason does not stay, and a claimed item is safe from them."""
    take(fleet.open("rita"))
    ada.refresh()
    ada["build"].update(reason="of an earlier round")

    assert ada["build"].update(status="todo") == ["review", "test"]

    assert (ada["build"].reason, ada["test"].status, ada["review"].round) == ("", "done", 1)
    with pytest.raises(Conflict, match="is running"):
        ada["review"].update(status="todo")


@pytest.mark.parametrize("build_is", ["waiting", "claimed", "done"])
def test_a_second_rejection_counts_too(fleet: PlanFleet, ada: Plan, build_is: str) -> None:
    """The build may already be reopened, so that the second edit would change nothing."""
    ada.update({"audit": {"after": ["test"]}, "merge": {"after": ["review", "audit"]}})
    ada.sync()
    rita, sam = fleet.open("rita"), fleet.open("sam")
    review, audit = take(rita, "review"), take(sam, "audit")
    rita.refresh()
    assert rita["build"].update(status="todo", reason="No test") == []
    review.finish()
    build = None if build_is == "waiting" else take(ada)
    if build and build_is == "done":
        build.finish()
    sam.refresh()

    sam["build"].update(status="todo", reason="Unsafe")
    audit.finish()

    if build:
        build.finish()
    assert sam["build"].reason == ("Unsafe" if build_is == "done" else "No test\nUnsafe")
    assert sorted(do_the_rest(ada)) == ["audit", "build", "merge", "review", "test"]


def test_two_inputs_can_be_sent_back_one_after_the_other(ada: Plan) -> None:
    """The reviewer still holds its item after the first edit."""
    ada.update({"docs": {}, "spell": {"after": ["docs"]}, "review": {"after": ["test", "spell"]}})
    take(ada, "docs").finish()
    take(ada, "spell").finish()
    review = take(ada)

    ada["build"].update(status="todo")
    ada["docs"].update(status="todo")
    review.finish()

    assert [item.id for item in ada if item.round == 1] == ["merge"]
    assert ada["review"].round == 2
    assert do_the_rest(ada)[-2:] == ["review", "merge"]


def test_a_claimant_can_reopen_its_own_item(ada: Plan) -> None:
    """Its outcome is then ignored."""
    review = take(ada)

    ada["review"].update(status="todo")
    review.finish()

    assert do_the_rest(ada) == ["review", "merge"]


def test_a_task_sends_back_only_for_its_own_item(fleet: PlanFleet) -> None:
    """The other review belongs to the same agent, and has accepted the build."""
    agent = coordq.Agent("app")
    ran = []

    @agent.task
    def work(ctx: coordq.SyncContext, item: str) -> None:
        ran.append(item)
        with ctx.client.plans.open("p", me="app") as plan:
            if item == "review" and plan[item].round < 3:
                assert plan["build"].update(status="todo") == ["docs"]

    chain = {"build": [], "test": ["build"], "docs": ["build"], "review": ["test"]}
    with fleet.open("lead") as lead, InProcessWorker(fleet.client, agent):
        for item, after in (chain | {"merge": ["review"]}).items():
            lead.add(item, task="work", args={"item": item}, after=after)
        lead.start("build").result(60)
        lead.start("docs").result(60)
        fleet.client.plans.run("p").result(120)

    assert ran == ["build", "docs", *["test", "review", "build"] * 2, "test", "review", "merge"]


def test_a_parallel_review_can_be_reopened_in_the_same_edit(fleet: PlanFleet, ada: Plan) -> None:
    """Its approval of the earlier build then does not count."""
    ada.update({"audit": {"after": ["test"]}, "merge": {"after": ["review", "audit"]}})
    review = take(ada, "review")
    audit = take(fleet.open("sam"), "audit")
    ada.refresh()

    assert ada.update({"build": {"status": "todo"}, "audit": {"status": "todo"}}) == []
    review.finish()
    audit.finish("approved")

    assert sorted(do_the_rest(ada)) == ["audit", "build", "merge", "review", "test"]


def test_the_claimant_of_an_items_task_sends_work_back_too(fleet: PlanFleet, ada: Plan) -> None:
    """The item names a task, which an outside agent runs."""
    ada["review"].update(task="review")
    ada.start("review")
    assert fleet.client.tasks.claim(me="rita")
    rita = fleet.open("rita")

    assert rita["build"].update(status="todo") == []
    assert [item.round for item in rita] == [2, 2, 2, 1]


def test_a_misspelled_item_is_not_added_by_reopening_it(ada: Plan) -> None:
    """The review would count as done."""
    with pytest.raises(NotFound, match="biuld"):
        ada.update({"biuld": {"status": "todo", "reason": "No test"}})


@pytest.mark.parametrize("is_trimmed", [False, True])
def test_one_edit_cannot_make_a_cycle(ada: Plan, *, is_trimmed: bool) -> None:
    """That includes a new item that was already awaited. Reversing a dependency is no cycle."""
    ada["build"].add_after("design")
    if is_trimmed:
        ada.trim()
    before = ada.digest()
    cycles: list[dict[str, Any]] = [
        {"a": {"after": ["b"]}, "b": {"after": ["a"]}},
        {"build": {"after": ["merge"]}},
        {"design": {"after": ["review"]}},
    ]
    for edit in cycles:
        with pytest.raises(Refused, match="would wait for each other") as raised:
            ada.update(edit)
        assert (raised.value.code, ada.digest()) == ("dependency-cycle", before)

    ada.update({"merge": {"after": []}, "review": {"after": ["merge"]}})


def test_a_cycle_of_concurrent_edits_stays_a_conflict(fleet: PlanFleet, ada: Plan) -> None:
    """Its items can still be edited."""
    ada.update({"a": {}, "b": {}})
    ada.sync()
    bob = fleet.open("bob")
    bob.go_offline()
    ada["a"].add_after("b")
    bob["b"].add_after("a")
    bob.go_online()

    assert [one.kind for one in settle(ada, bob).conflicts()] == ["dependency-cycle"]
    bob["a"].add_after("build")


def test_a_lead_misses_no_event_between_two_calls(fleet: PlanFleet, ada: Plan) -> None:
    """The state shows none of these any more. Claims and progress are no events."""
    cursor = fleet.client.plans.wait("p", timeout=0).cursor
    rita = fleet.open("rita")
    review = take(rita)
    review.progress(1, 3)
    assert events(fleet, cursor) == []

    review.blocked("Which style?")
    review.progress(2, 3, blockers=["Which style?"])
    review.release()
    review = take(rita)
    review.blocked("Which style?")
    review.fail("Crashed", delay=0)
    take(rita).beat(0.1)
    latest = fleet.client.plans.wait("p", after=cursor, timeout=0).cursor
    assert fleet.client.plans.wait("p", after=latest, timeout=60).events
    take(ada).fail("Impossible", retry=False)
    ada.refresh()
    ada["review"].update(status="todo")
    ada["review"].update(status="done")
    take(ada).finish()
    ada.remove("merge")
    ada.sync()

    kinds = "blocked", "released", "blocked", "retrying", "lost"
    by_rita = [f"review {kind} rita" for kind in kinds]
    by_ada = ["review failed ada", "review done ada", "merge done ada", "merge removed ada"]
    assert events(fleet, cursor) == by_rita + by_ada


def test_waiting_leads_all_get_each_event_of_racing_agents(fleet: PlanFleet) -> None:
    """Reading an event does not consume it."""
    items = {f"item-{number}" for number in range(12)}
    with fleet.open("lead") as plan:
        plan.update({item: {} for item in items})

    def lead() -> list[str]:
        seen: list[str] = []
        cursor = "0-0"
        while len(seen) < len(items):
            news = fleet.client.plans.wait("p", after=cursor, timeout=60)
            assert news.events
            seen += [event.item for event in news.events]
            cursor = news.cursor
        return sorted(seen)

    with ThreadPoolExecutor(5) as pool:
        leads = [pool.submit(lead) for _ in range(2)]
        list(pool.map(do_the_rest, map(fleet.open, "abc")))
        assert [one.result() for one in leads] == [sorted(items)] * 2


def test_an_approval_of_a_task_blocks_its_item(fleet: PlanFleet) -> None:
    """A worker's task has no agent in the event."""
    agent = coordq.Agent("app")

    @agent.task
    async def ask(ctx: coordq.Context) -> None:
        await ctx.wait_approval("go")

    with fleet.open("lead") as plan, InProcessWorker(fleet.client, agent):
        plan.add("ask", task="ask")
        plan.start("ask")
        news = fleet.client.plans.wait("p", after="0-0", timeout=60)

    assert news.events == (coordq.PlanEvent("ask", "blocked", ""),)


def test_a_wait_rejects_a_wrong_plan_or_cursor(fleet: PlanFleet, ada: Plan) -> None:
    """Deleting the plan deletes its events."""
    with pytest.raises(InvalidInput, match="not a cursor"):
        fleet.client.plans.wait(ada.name, after="latest")
    ada.close()
    fleet.client.plans.delete("p")

    assert fleet.keys("plan-events:*") == []
    with pytest.raises(NotFound, match="There is no plan"):
        fleet.client.plans.wait("p")


def test_the_shell_follows_the_rules_of_python(fleet: PlanFleet, shell: Shell) -> None:
    """An invalid edit creates no plan."""
    cycle = '{"a": {"after": ["b"]}, "b": {"after": ["a"]}}'
    assert shell("plan", "edit", "p", "--items", cycle).exit_code == 5
    assert shell("plan", "edit", "p", "biuld", "--status", "done").exit_code == 3
    assert shell("plan", "edit", "p", "--items", "[]").exit_code == 2
    assert fleet.client.plans.list() == []
    assert "not in the plan: build" in shell("plan", "edit", "p", "test", "--after", "build").stderr
    assert shell.line("plan", "edit", "p", "build") == "added build"
    claim = "task", "claim", "--plan", "p", "--me", "sam"
    assert shell(*claim, "test").exit_code == 5
    build = shell.line(*claim)
    assert shell(*claim).exit_code == 3
    shell.line("task", "finish", build, "--text", "commit 1")
    test = shell.json(*claim)
    assert (test["item"]["id"], test["inputs"]) == ("test", {"build": "commit 1"})
    shell.line("task", "finish", test["token"])

    reopen = "plan", "edit", "p", "build", "--reopen", "Too slow"
    assert shell(*reopen).exit_code == 2
    reopened = shell(*reopen, COORDQ_PLAN_EDIT_ME="lead")

    assert "will not be repeated: test. To repeat them" in reopened.stderr
    assert shell.json(*claim)["predecessor"]["reason"] == "Too slow"
