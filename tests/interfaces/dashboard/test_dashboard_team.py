"""What the dashboard shows of a team, in a browser: its plan, verdicts and decisions."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from coordq import Agent, Client, Context, Quorum, connect, new_id
from coordq.engine import keys
from coordq.testing import InProcessWorker, run_burst
from dashboard import sample
from tests.coordination.plans.plan_fleet import make_cycle
from tests.coordination.verdicts.running_judges import new_group
from tests.interfaces.dashboard.browsing import NewTab, Tab, expect
from tests.interfaces.dashboard.conftest import NewDashboard
from tests.interfaces.dashboard.dashboard_process import DashboardProcess
from tests.interfaces.dashboard.test_dashboard_page_contents import load
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.mark.long
def test_the_page_follows_a_plan_that_nobody_has_open(client: Client, tab: Tab) -> None:
    """The graph, the agents, the milestones and the spending all change without a reload."""
    claims = sample.add_release(client)
    tab.open("/plans/show?name=release")
    ada = tab.page.get_by_role("list", name="Agents").get_by_role("listitem").first
    expect(tab.link("oauth: running · ada")).to_be_visible()
    expect(ada).to_contain_text("oauth")
    tab.check_all_looks()

    claims["oauth"].finish(cost=600)

    expect(ada).to_contain_text("2 done · 13,000 units")
    expect(tab.page.locator("#spending")).to_contain_text("21,150 units")
    expect(tab.rows("Milestones").first).to_contain_text("reached")
    tab.follow(tab.link("bo"))
    expect(tab.content.get_by_role("article")).to_have_count(1)
    tab.follow(tab.link("oauth: done · ada"))
    expect(tab.content).to_contain_text(claims["oauth"].id)

    tab.open("/plans?view=memory")
    expect(tab.rows("Entries of the memory")).to_contain_text("2 for, 1 against")
    expect(tab.page.get_by_role("list", name="Votes")).to_contain_text("against cy Old clients")
    tab.check_accessibility()


@pytest.mark.long
def test_the_pages_of_a_job_whose_worker_was_restarted(client: Client, tab: Tab) -> None:
    """The plan and its run show queued items, reports, restarts, spending and both times."""
    agent = Agent("writer")
    may_finish = False

    @agent.task
    async def write(ctx: Context, api_key: str) -> None:
        await ctx.step("pay", ctx.spend, 300)
        ctx.progress(1, 2, message=f"Asking the model with {api_key}")
        if not may_finish:
            await asyncio.Event().wait()

    @agent.task(budget=1000)
    async def lead(ctx: Context) -> None:
        await ctx.run_plan("book")

    with client.plans.open("book", me="ada") as plan:
        plan.add("draft", task="write", args={"api_key": "very-secret-key"})
    queued = tab.page.get_by_role("region", name="Queued")
    running = tab.page.get_by_role("region", name="In progress")
    tab.open("/plans/show?name=book")

    with InProcessWorker(client, agent, drain_timeout=0):
        job = client.tasks.enqueue("lead")
        expect(running).to_contain_text("Asking the model with")
        assert "very-secret-key" not in tab.content.inner_text()
        expect(tab.page.locator("#spending dd")).to_have_text("300 of 1,000 units")

    expect(queued).to_contain_text("restart")
    expect(running.get_by_role("article")).to_have_count(0)
    tab.open(f"/tasks/show?id={job.id}")
    expect(tab.rows("Steps and spawned tasks").filter(has_text="draft")).to_contain_text("restart")
    expect(tab.content.locator("dt")).to_contain_text(["Elapsed time", "Running time"])
    so_far = load(client, "/tasks/show", id=job.id)["times"]

    may_finish = True
    with InProcessWorker(client, agent):
        job.result(timeout=60)

    times = load(client, "/tasks/show", id=job.id)["times"]
    assert 0 < so_far.running_ms <= times.running_ms < times.elapsed_ms


@pytest.mark.long
def test_a_plan_of_any_shape_has_a_usable_page(client: Client, tab: Tab) -> None:
    """A thousand items become a few boxes. A cycle or a missing item does not break the page."""
    with client.plans.open("large", me="ada") as plan:
        plan.update({f"i{number}": {"after": [f"i{number - 10}"]} for number in range(1000)})
    with client.plans.open("cycle", me="ada") as plan:
        plan.update({"a": {}, "b": {}})
    make_cycle(client, "cycle", "a", "b")
    client.plans.open("empty", me="ada").close()

    tab.open("/plans/show?name=large")
    expect(tab.content.locator(".box")).to_have_count(6)
    tab.follow(tab.link("stage 6: 150 todo"))
    expect(tab.content.get_by_role("article").first).to_contain_text("i850")
    tab.open("/plans/show?name=cycle")
    expect(tab.rows("Conflicts").first).to_contain_text("dependency cycle")
    tab.open("/plans/show?name=empty")
    expect(tab.content).to_contain_text("This plan has no items.")


@pytest.mark.long
def test_spending_counts_the_tasks_of_all_items(
    client: Client, dashboard: DashboardProcess
) -> None:
    """Workers report it, and it is still known when the record of a task has expired."""
    agent = Agent("writer")

    @agent.task
    async def write(ctx: Context) -> None:
        ctx.spend(300)

    with client.plans.open("book", me="ada") as plan:
        expired = plan.start(plan.add("a", task="write"))
        plan.start(plan.add("b", task="write", options={"budget": 1000}))
        plan.start(plan.add("c", task="write"))
    run_burst(client, agent)
    client.engine.execute(0, "DEL", keys.task(keys.root(client.namespace, 0), expired.id))

    content = dashboard.content("/plans/show?name=book", dashboard.cookie())

    assert "<dd>900 units" in content
    assert "of 1,000 units" not in content, "the spending of a budget would be a second figure"


@pytest.mark.parametrize("shards", [1, 4])
def test_spending_counts_each_descendant_once(redis_url: str, shards: int) -> None:
    """Children may be on other shards, or be items themselves."""
    agent = Agent("writer")

    @agent.task
    async def pay(ctx: Context, units: int = 1) -> None:
        await ctx.step("pay", ctx.spend, units)

    @agent.task
    async def delegate(ctx: Context) -> None:
        await ctx.step("pay", ctx.spend, 10)
        await ctx.wait_for([await ctx.spawn(pay, unique=f"{ctx.task_id}-{n}") for n in range(3)])

    @agent.task
    async def lead(ctx: Context) -> None:
        await ctx.run_plan("chapter")
        async with await ctx.client.plans.open("book", me="lead") as own:
            await own.start("sibling")

    with connect(f"{redis_url}?shards={shards}", namespace=new_id()) as client:
        with client.plans.open("chapter", me="ada") as plan:
            plan.add("inner", task="delegate")
        with client.plans.open("book", me="ada") as plan:
            plan.add("sibling", task="pay")
            plan.start(plan.add("nested", task="lead"))

        def costs(name: str) -> dict[str, float]:
            return {item: task.cost for item, task in client.plans.get(name)._tasks.items()}

        with InProcessWorker(client, agent):
            wait_until(lambda: costs("book") == {"sibling": 1, "nested": 13})
            wait_until(lambda: costs("chapter") == {"inner": 13})


def test_the_items_of_a_plan_are_in_the_timeline_of_its_orchestrator(
    client: Client, url: str, tab: Tab
) -> None:
    """From there a link leads to the plan, whose picture has room for items side by side."""
    agent = Agent("lead")

    @agent.task
    async def read() -> None: ...

    @agent.task
    async def report(ctx: Context) -> None:
        await ctx.run_plan("survey")

    with client.plans.open("survey", me="ada") as plan:
        plan.update({f"paper-{number}": {"task": "read"} for number in range(6)})
        plan.add("summary", task="read", after=plan.ids())
    with InProcessWorker(client, agent):
        task = client.tasks.enqueue("report")
        task.result(timeout=60)

    shown = subprocess.check_output([sys.executable, "-m", "coordq", "--url", url, "show", task.id])
    assert f"{client.plans.get('survey')['summary'].task_id}  summary\n" in shown.decode()
    tab.open(f"/tasks/show?id={task.id}")
    rows = ["coordq.plan runs survey", *["read paper-"] * 6, "read summary"]
    expect(tab.rows("Steps and spawned tasks")).to_contain_text(rows)
    tab.check_accessibility()
    tab.follow(tab.link("survey"))
    expect(tab.content.locator(".box")).to_have_count(7)
    assert tab.page.locator("#picture").evaluate("box => box.scrollWidth <= box.clientWidth")
    tab.follow(tab.content.locator(".box").first)
    expect(tab.link("survey")).to_be_visible()


@pytest.mark.long
def test_a_plan_names_the_absent_agents_that_it_waits_for(
    client: Client, dashboard: DashboardProcess
) -> None:
    """Nobody else takes their items."""
    client.agents.register("here", ttl=3600)
    with client.plans.open("book", me="ada") as plan:
        for name in ("gone", "here"):
            plan.start(plan.add(name, task="write", assignee=name))

    content = dashboard.content("/plans/show?name=book", dashboard.cookie())

    assert "not online: gone." in content


@pytest.mark.long
def test_a_verdict_shows_who_signed_and_who_dissented(
    redis_url: str, new_dashboard: NewDashboard, new_tab: NewTab
) -> None:
    """One that no longer answers its task is not presented as signed."""
    with new_group(redis_url) as group:
        args = {"text": "ship it", "liars": ["j2"]}
        verdict = group.client.verdicts.enqueue("shout", args, quorum=Quorum(grace=60)).result(90)
        tab = new_tab(new_dashboard(url=group.url))
        tab.open(f"/tasks/show?id={verdict.id}")

        expect(tab.page.get_by_role("group", name="Value")).to_have_text("SHIP IT")
        votes = ["signed", "signed", 'dissented answered "a lie"', "signed"]
        expect(tab.rows("Judges")).to_contain_text(votes)
        expect(tab.content).not_to_contain_text("certificate")
        tab.check_accessibility()

        engine, key = group.client.engine, keys.task(group.root, verdict.id)
        engine.execute(0, "SET", key, engine.execute(0, "GET", key).replace(b"ship it", b"drop it"))

        expect(tab.content).to_contain_text("This verdict could not be verified.")
        expect(tab.rows("Judges")).to_have_count(0)
