"""The pages of tasks, plans and flows show what has happened, as the commands do."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordq import Agent, Backoff, Client, Context, Flow
from coordq.errors import Conflict
from coordq.testing import InProcessWorker, run_burst
from dashboard import sample
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.interfaces.dashboard.test_dashboard_states import page
from tests.waiting import wait_until

pytestmark = pytest.mark.long

agent = Agent("writer")


@agent.task
async def write(ctx: Context, units: int = 0) -> None:
    await ctx.step("pay", ctx.spend, units)


@agent.task(backoff=Backoff.fixed("10m"))
async def ship(order: int) -> None:
    del order
    raise ValueError("no stock")


def plan_json(client: Client, name: str) -> Any:
    with sample.running(client, "plan", "show", name, "--json") as command:
        return json.loads(command.communicate()[0])


@pytest.mark.parametrize("has_run", [False, True])
def test_a_rejected_round_is_shown_and_still_counts(
    client: Client, tab: Tab, *, has_run: bool
) -> None:
    with client.plans.open("book", me="ada") as plan:
        plan.add("draft")
        plan.add("review", after=["draft"])
        plan.add("print", after=["reveiw"])
    with InProcessWorker(client, agent), client.plans.open("book", me="rex") as plan:
        if has_run:
            run = client.plans.run("book", budget=5000)
            wait_until(lambda: client.tasks.get(run.id).progress)
        first = plan.claim("draft")
        assert first
        first.finish(cost=1000)
        review = plan.claim("review")
        assert review
        review.finish("Too long", reject="draft", cost=50)
        assert plan_json(client, "book")["spending"]["cost"] == 1050
        second = plan.claim("draft")
        assert second
        second.finish(cost=900)

        tab.open("/plans/show?name=book")

        spending = "1,950 of 5,000 units" if has_run else "1,950 units"
        expect(tab.page.locator("#spending dd")).to_have_text(spending)
    draft = tab.page.locator("#column-done")
    expect(draft).to_contain_text("Round 1 was ended by rex: Too long")
    expect(draft.get_by_role("link", name="Round 1")).to_have_attribute(
        "href", f"/tasks/show?id={first.id}"
    )
    expect(tab.content).to_contain_text("Waits for reveiw, which is not in the plan.")


def test_a_stopped_plan_says_why_and_expects_no_end(client: Client, tab: Tab) -> None:
    with client.plans.open("book", me="ada") as plan:
        plan.add("a", task="write", args={"units": 900})
        plan.add("b", task="write", args={"units": 5}, after=["a"], estimate=4)
        plan.add("dropped", status="cancelled")
    with InProcessWorker(client, agent):
        run = client.plans.run("book", budget=100)
        wait_until(lambda: client.tasks.get(run.id).state.ended)
        shown = plan_json(client, "book")
        tab.open("/plans/show?name=book")

        assert shown["progress"]["expected_ms"] is None
        assert "budget" in shown["progress"]["stopped"]
        expect(tab.page.locator("#stopped")).to_contain_text("budget")
        expect(tab.content).not_to_contain_text("expected to end")
        expect(tab.content).to_contain_text("1 of 2 items done")
        expect(tab.page.locator("#column-done article")).to_have_count(1)
        expect(tab.page.locator("#spending dd")).to_have_text("900 of 100 units")

        client.plans.run("book", again=True, budget=50).result(timeout=60)

    expect(tab.page.locator("#spending dd")).to_have_text(["905 units", "5 of 50 units"])
    expect(tab.page.locator("#stopped")).to_have_count(0)


def test_a_claimed_item_counts_against_the_budget(client: Client) -> None:
    with InProcessWorker(client, agent), client.plans.open("book", me="ada") as plan:
        plan.add("a", task="write", args={"units": 5})
        plan.add("b", after=["a"])
        plan.sync()
        client.plans.run("book", budget=100)
        wait_until(plan.claim).finish(cost=900)

        assert "905 of 100 units" in page(client, "/plans/show", name="book")


def test_a_failed_card_has_its_error(client: Client, tab: Tab) -> None:
    with client.plans.open("shop", me="ada") as plan:
        plan.start(plan.add("a", task="ship", args={"order": 1}, options={"max_attempts": 1}))
    run_burst(client, agent)

    tab.open("/plans/show?name=shop")

    expect(tab.page.locator("#column-blocked")).to_contain_text("ValueError: no stock")
    expect(tab.content.get_by_role("list", name="Agents")).to_contain_text("1 failed")
    tab.open("/catalog")
    expect(tab.content).to_contain_text("backoff: 10m")


def test_tasks_that_change_their_state_after_the_question_are_cancelled(
    client: Client, tab: Tab
) -> None:
    for order in range(3):
        client.tasks.enqueue("ship", {"order": order}, delay="1h")
    tab.open("/tasks?name=ship")
    tab.button("Cancel all that match").click()
    expect(tab.button("Cancel 3 tasks")).to_be_visible()
    for task in client.tasks.list(name="ship"):
        client.tasks.retry(task.id)
    later = client.tasks.enqueue("ship", {"order": 4})

    tab.button("Cancel 3 tasks").click()

    expect(tab.page.locator("#feedback")).to_contain_text("Cancelled 3 tasks.")
    assert client.tasks.get(later.id).state == "ready"


def test_a_search_shows_what_matched_and_keeps_its_hits(client: Client, tab: Tab) -> None:
    handles = [client.tasks.enqueue("ship", {"order": n}, max_attempts=1) for n in (4711, 24711)]
    run_burst(client, agent)
    first = client.tasks.list(state="failed", limit=1)

    tab.open(f"/tasks?state=failed&q=4711&cursor={first.cursor}&hits={first[0].id}")

    expect(tab.rows("Tasks")).to_have_count(len(handles))
    expect(tab.content).to_contain_text('{"order":4711}')
    expect(tab.content).to_contain_text('{"order":24711}')


def test_a_flow_is_found_by_a_part_of_its_name_and_opens_at_its_failure(
    client: Client, tab: Tab
) -> None:
    flow = Flow("Nightly-import")
    last = flow.task("write", key="first")
    for key in "abcdefghijkl":
        last = flow.task("write", key=key, after=last)
    flow.task("ship", {"order": 1}, key="broken", after=last, max_attempts=1)
    client.flows.run(flow)
    run_burst(client, agent)

    tab.open("/flows?name=night")
    tab.follow(tab.link("Nightly-import"))

    expect(tab.link("broken: failed")).to_be_in_viewport()


def test_the_reviewer_who_comes_second_learns_the_answer(client: Client) -> None:
    asker = Agent("asker")

    @asker.task
    async def deploy(ctx: Context) -> None:
        await ctx.wait_approval("deploy")

    handle = client.tasks.enqueue("deploy")
    run_burst(client, asker)
    client.tasks.reject(handle.id, by="ann", note="not today")
    run_burst(client, asker)

    with pytest.raises(Conflict, match="it was rejected by ann, and your answer was not recorded"):
        client.tasks.approve(handle.id, by="bob")
