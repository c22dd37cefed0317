"""A retried task continues the listeners that it has asked, and no finished step is paid twice."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context, SyncContext, TaskHandle
from coordq.errors import BudgetExceeded, TaskFailed
from coordq.testing import InProcessWorker
from coordq.work.journal._sync.api import describe_answers
from coordq.work.tasks.audit._sync.api import Audit
from tests.waiting import wait_until

lead, ann, bob, middle, plain = map(Agent, ["lead", "ann", "bob", "middle", "plain"])
clerk = Agent("clerk")
paid: list[str] = []
broken: set[str] = set()
caught: list[str] = []
STEPS = {name: [f"{name} {number}" for number in range(3)] for name in ("ann", "bob")}


async def pay(ctx: Context, what: str) -> None:
    if what in broken:
        raise coordq.Reject("the model is down")
    paid.append(what)
    ctx.spend(100)


async def reply(ctx: Context) -> None:
    await ctx.reply(ctx.agent)


async def work(ctx: Context, body: str) -> str | None:
    for what in STEPS[ctx.agent]:
        await ctx.step("think", pay, ctx, what)
    if body in {f"{ctx.agent} waits", "all wait"}:
        await ctx.wait_approval("answer")
    if body == "reply":
        await ctx.reply(ctx.agent)
        return None
    if body == "reply in a step":
        await ctx.step.options(max_attempts=1)("reply", reply, ctx)
    return None if body == "no result" else ctx.agent


async def speak(ctx: Context, body: str) -> None:
    await ctx.session.say(await work(ctx, body), close=ctx.agent == "bob")


for agent in (ann, bob):
    agent.on(kind="ask", durable=True)(work)
    agent.on(kind="your-turn", durable=True)(speak)


@clerk.on(durable=True)
def work_in_thread(ctx: SyncContext, body: str) -> None:
    def pay_in_thread(what: str) -> None:
        if what in broken:
            raise coordq.Reject("the model is down")
        paid.append(what)

    for what in STEPS["ann"]:
        ctx.step("think", pay_in_thread, what)
    if body == "reply":
        ctx.reply("ann")


@middle.task
async def helper(ctx: Context) -> str:
    for what in STEPS["ann"]:
        await ctx.step("think", pay, ctx, what)
    return "ann"


@middle.on(durable=True, max_attempts=1)
async def pass_on(ctx: Context, body: str) -> Any:
    await ctx.step("think", pay, ctx, "middle")
    if body == "spawn":
        return await ctx.wait_for(await ctx.spawn(helper))
    return await ctx.ask("ann", body, timeout=60)


@plain.on(max_deliveries=1)
async def answer(ctx: Context, body: str) -> str:
    if body == "relay":
        ctx.spend(100)
        await ctx.publish("plain.spent", 100)
    else:
        await asyncio.to_thread(wait_until, lambda: "plain" not in broken)
        paid.append("plain")
    return "plain"


@lead.task(max_attempts=1)
async def ask_all(ctx: Context, agents: list[str], body: str = "", how: str = "gather") -> Any:
    async def ask(to: str) -> Any:
        return await ctx.ask(to, body, timeout=60)

    await ctx.step("prepare", int)  # A handler without steps may wait in memory.
    if how == "in turn":
        return [await ask(to) for to in agents]
    if how == "branches":
        return await asyncio.gather(*map(ask, agents))
    if how == "steps":
        return await asyncio.gather(*(ctx.step(to, ask, to) for to in agents))
    if how == "child":
        return await ctx.wait_for(await ctx.spawn(ask_all, {"agents": agents, "body": body}))
    return await asyncio.gather(*(ctx.ask(to, body, timeout=60) for to in agents))


@lead.task(max_attempts=3, backoff=Backoff(base=0.01, max=0.01))
def ask_in_memory(ctx: SyncContext) -> Any:
    return ctx.ask("ann", "", timeout=60)


@lead.task(max_attempts=1)
async def go_on(ctx: Context) -> str:
    await ctx.step("prepare", int)
    try:
        return str(await ctx.ask("ann", "", timeout=60))
    except BudgetExceeded as error:
        caught.append(str(error))
    await ctx.sleep(0.01)
    await ctx.step("report", pay, ctx, "report")
    return "without ann"


@lead.task
async def debate(ctx: Context) -> list[str]:
    rules = {"order": "round-robin", "first_turn": "Buy"}
    session = await ctx.client.sessions.open(participants=["ann", "bob"], **rules)
    return [turn.body for turn in await ctx.wait_for(session)]


@pytest.fixture(params=[1, 4], ids=["one shard", "four shards"])
def team(request: pytest.FixtureRequest, url: str) -> Iterator[Client]:
    for log in (paid, broken, caught):
        log.clear()
    with coordq.connect(f"{url}&shards={request.param}") as client:
        with InProcessWorker(client, lead, ann, bob, middle, plain, clerk):
            yield client
        assert Audit(client.engine).run().findings == []


def fails(handle: TaskHandle[Any], why: str) -> None:
    with pytest.raises(TaskFailed, match=why):
        handle.result(30)


@pytest.mark.parametrize("how", ["gather", "in turn", "branches", "steps", "child"])
@pytest.mark.parametrize("agents", [["ann"], ["ann", "bob"]], ids=["one", "two"])
def test_a_higher_budget_continues_the_questions(team: Client, agents: list[str], how: str) -> None:
    handle = ask_all.options(budget=150).enqueue(team, agents, how=how)
    fails(handle, "budget")

    team.tasks.retry(handle.id, budget=5000)

    assert handle.result(30) == agents
    assert sorted(paid) == [step for agent in agents for step in STEPS[agent]]
    assert team.tasks.budgets(handle.id)[0].spent == 300 * len(agents)


def test_the_budget_can_be_raised_in_several_stages(team: Client) -> None:
    handle = ask_all.options(budget=50).enqueue(team, ["ann", "bob"], "reply", "in turn")
    for budget in (150, 150, 350, 5000):
        fails(handle, "budget")
        team.tasks.retry(handle.id, budget=budget)

    assert handle.result(30) == ["ann", "bob"]
    assert paid == STEPS["ann"] + STEPS["bob"]


@pytest.mark.parametrize(("body", "how"), [("", "gather"), ("spawn", "gather"), ("spawn", "child")])
def test_a_higher_budget_continues_a_chain(team: Client, body: str, how: str) -> None:
    handle = ask_all.options(budget=250).enqueue(team, ["middle"], body, how)
    fails(handle, "budget")

    team.tasks.retry(handle.id, budget=5000)

    assert handle.result(30) == ["ann"]
    assert paid == ["middle", *STEPS["ann"]]


def test_a_higher_budget_asks_a_plain_listener_again(team: Client) -> None:
    handle = ask_all.options(budget=300).enqueue(team, ["ann", "plain"], "relay", "in turn")
    fails(handle, "budget")

    team.tasks.retry(handle.id, budget=5000)

    assert handle.result(30) == ["ann", "plain"]
    assert paid == STEPS["ann"]


def test_a_higher_budget_continues_a_session(team: Client) -> None:
    handle = debate.options(budget=150).enqueue(team)
    fails(handle, "budget")
    team.tasks.retry(handle.id, budget=450)
    fails(handle, "budget")

    team.tasks.retry(handle.id, budget=5000)

    assert handle.result(30) == ["Buy", "ann", "bob"]
    assert paid == STEPS["ann"] + STEPS["bob"]


def test_an_error_that_the_lead_has_acted_on_stays(team: Client) -> None:
    handle = go_on.options(budget=150).enqueue(team)
    fails(handle, "'report' did not start")

    team.tasks.retry(handle.id, budget=5000)

    assert handle.result(30) == "without ann"
    assert len(caught) > 1
    assert len(set(caught)) == 1
    assert paid == ["ann 0", "ann 1", "report"]


@pytest.mark.parametrize("is_retried_first", [False, True])
def test_a_retry_continues_a_failed_listener(team: Client, *, is_retried_first: bool) -> None:
    broken.update({"ann 1", "bob 2"})
    handle = ask_all.enqueue(team, ["ann", "bob"])
    fails(handle, "the model is down")
    wait_until(lambda: not any(group.lag for group in team.bus.groups()), what="both errors")
    broken.clear()
    if is_retried_first:
        team.tasks.retry(team.tasks.list(state="failed", name="ann.work")[0].id)

    team.tasks.retry(handle.id)

    assert handle.result(30) == ["ann", "bob"]
    assert sorted(paid) == STEPS["ann"] + STEPS["bob"]


def test_the_attempts_of_a_lead_share_the_task_of_the_listener(team: Client) -> None:
    broken.add("ann 2")
    handle = ask_in_memory.enqueue(team)
    fails(handle, "the model is down")
    broken.clear()

    team.tasks.retry(handle.id)

    assert handle.result(30) == "ann"
    assert paid == STEPS["ann"]


def test_a_retry_waits_for_a_listener_that_is_still_at_work(team: Client) -> None:
    broken.add("ann 1")
    handle = ask_all.enqueue(team, ["ann", "bob"], "bob waits")
    fails(handle, "the model is down")
    (request,) = wait_until(team.tasks.approvals, what="bob")
    broken.clear()
    team.tasks.retry(handle.id)
    wait_until(lambda: "ann 2" in paid, what="ann")

    team.tasks.approve(request.task_id)

    assert handle.result(30) == ["ann", "bob"]
    assert sorted(paid) == STEPS["ann"] + STEPS["bob"]


def test_a_retry_takes_the_answer_that_came_after_the_failure(team: Client) -> None:
    broken.update({"ann 1", "plain"})
    handle = ask_all.enqueue(team, ["ann", "plain"])
    fails(handle, "the model is down")
    broken.clear()
    wait_until(lambda: not any(group.lag for group in team.bus.groups()), what="the answer")

    team.tasks.retry(handle.id)

    assert handle.result(30) == ["ann", "plain"]
    assert sorted(paid) == [*STEPS["ann"], "plain"]


def test_a_retry_after_a_cancel_continues_the_listener(team: Client) -> None:
    handle = ask_all.enqueue(team, ["ann"], "ann waits")
    wait_until(team.tasks.approvals, what="ann")
    handle.cancel()
    wait_until(lambda: handle.describe().state == "cancelled", what="the cancel")
    wait_until(lambda: not team.tasks.approvals(), what="the cancel of ann")

    team.tasks.retry(handle.id)

    (request,) = wait_until(team.tasks.approvals, what="ann again")
    team.tasks.approve(request.task_id)
    assert handle.result(30) == ["ann"]
    assert paid == STEPS["ann"]


def test_questions_are_described_as_questions(
    team: Client, caplog: pytest.LogCaptureFixture
) -> None:
    handle = ask_all.options(budget=150).enqueue(team, ["ann"])
    fails(handle, "budget")
    team.tasks.retry(handle.id, budget=5000)
    handle.result(30)

    assert describe_answers(team.engine, handle.id) == [
        "the question to 'ann' (failed)",
        "the repeated question to 'ann' (answered)",
    ]
    assert "Traceback" not in caplog.text


def test_why_says_that_a_task_needs_all_its_answers(team: Client) -> None:
    handle = ask_all.enqueue(team, ["ann", "bob"], "all wait")

    expected = "for the answers to 2 questions (to 'ann', to 'bob')."
    wait_until(lambda: expected in team.tasks.why(handle.id), what="the suspension")


def test_a_retry_drops_an_error_that_the_lead_has_not_read(url: str) -> None:
    """Both errors come while the lead has no worker, and the first one ends its run."""
    paid.clear()
    broken.update({"ann 1", "bob 1"})
    with coordq.connect(url) as client:
        with InProcessWorker(client, ann, bob):
            pass
        with InProcessWorker(client, lead):
            handle = ask_all.enqueue(client, ["ann", "bob"])
            wait_until(lambda: handle.describe().state == "suspended", what="the questions")
        with InProcessWorker(client, ann, bob):
            wait_until(lambda: not any(one.lag for one in client.bus.groups()), what="both errors")
        broken.clear()
        with InProcessWorker(client, lead, ann, bob):
            fails(handle, "the model is down")

            client.tasks.retry(handle.id)

            assert handle.result(30) == ["ann", "bob"]
    assert sorted(paid) == STEPS["ann"] + STEPS["bob"]


@pytest.mark.parametrize(("body", "answer"), [("no result", None), ("reply", "ann")])
@pytest.mark.parametrize("to", ["ann", "clerk"])
def test_a_listener_that_returns_nothing_does_not_run_twice(
    team: Client, to: str, body: str, answer: str | None
) -> None:
    broken.add("ann 1")
    handle = ask_all.enqueue(team, [to], body)
    fails(handle, "the model is down")
    broken.clear()
    (failed,) = [task for task in team.tasks.list(state="failed") if task.id != handle.id]
    team.tasks.retry(failed.id)
    wait_until(lambda: team.tasks.get(failed.id).state == "succeeded", what="the listener")

    team.tasks.retry(handle.id)

    assert handle.result(30) == [answer]
    assert paid == STEPS["ann"]


def test_the_answer_to_a_task_cannot_be_sent_inside_a_step(team: Client) -> None:
    """A replay would skip the step, and then answer a repeated question with None."""
    fails(ask_all.enqueue(team, ["ann"], "reply in a step"), "outside the step")
