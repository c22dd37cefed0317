"""A job's bill and budgets count each paid call of its tasks and listeners once."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context
from coordq.base.ids import new_id, shard_of
from coordq.engine import keys
from coordq.engine.codes import JOBS
from coordq.errors import InvalidInput, InvalidOption, NotFound
from coordq.testing import FakeContext, InProcessWorker
from coordq.work.jobs.spending import Amount, RunSpending
from coordq.work.tasks.calls.budgets import add_to_bills
from tests.fixtures.processes import NewWorker
from tests.proxy import LossyProxy
from tests.waiting import wait_until

CRASHING = """
import os, signal
import coordq

agent = coordq.Agent("crashing")

@agent.task(isolation=ISOLATION, backoff=coordq.Backoff.fixed(0))
def crash_once(ctx: coordq.SyncContext):
    ctx.step("before", ctx.spend, 1, model="before")
    if ctx.fence == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    ctx.step("after", ctx.spend, 2, model="after")
"""
NOW = Backoff.fixed(0)
lead, bull, bear = Agent("lead"), Agent("bull"), Agent("bear")
calls: Counter[str] = Counter()
may_speak = threading.Event()


async def pay(ctx: Context, model: str, failures: int = 0) -> None:
    ctx.spend(0.1, tokens=100, model=model)
    if ctx.attempt <= failures:
        raise ConnectionError


@lead.task(backoff=NOW)
async def team(ctx: Context) -> None:
    await ctx.step("draft", pay, ctx, "large", failures=1)
    await ctx.wait_for(await ctx.spawn(member))
    await ctx.step("ask", ctx.ask, "bear", "Why?")


@bull.task
async def member(ctx: Context) -> None:
    await ctx.step("think", pay, ctx, "small")
    ctx.spend(1, tokens=0)


@bear.on(backoff=NOW)
async def answer(ctx: Context, body: str) -> str:
    await pay(ctx, "small", failures=1)
    return body


@lead.task(result_ttl=1)
async def start(ctx: Context, topic: str) -> None:
    await ctx.publish(topic, "Go.")


@bull.on("to.bull")
def argue(ctx: coordq.SyncContext, body: str) -> None:
    may_speak.wait(60)
    calls["bull"] += 1
    ctx.spend(100)
    ctx.publish("to.bear", body)


@bear.on("to.bear")
async def object_to(ctx: Context, body: str) -> None:
    calls["bear"] += 1
    ctx.spend(100)
    await ctx.publish("to.bull", body)


@lead.task
async def moderate(ctx: Context) -> None:
    session = await ctx.client.sessions.open(participants=["bull", "bear"], agent="lead")
    await session.say("Go.", to="bull", kind="point")


async def speak(ctx: Context) -> None:
    ctx.spend(100)
    await ctx.session.say("No.", kind="point")


for speaker in (bull, bear):
    speaker.on(kind="point")(speak)


@bear.on("relay")
async def relay(ctx: Context, body: str) -> None:
    await ctx.publish("hire", body)


@bull.on("hire")
async def hire(ctx: Context) -> None:
    await ctx.client.tasks.enqueue("member")


@pytest.fixture(
    params=[pytest.param(1, marks=pytest.mark.integration), 3], ids=["one shard", "three shards"]
)
def client(redis_url: str, namespace: str, request: pytest.FixtureRequest) -> Iterator[Client]:
    with coordq.connect(f"{redis_url}?shards={request.param}", namespace=namespace) as made:
        yield made


@pytest.fixture
def working(client: Client) -> Iterator[Client]:
    calls.clear()
    may_speak.set()
    with InProcessWorker(client, lead, bull, bear):
        yield client
        may_speak.set()


def record(client: Client, model: str, *, job: str = "", tenant: str = "") -> str:
    """Bills one unit, and returns the job."""
    run = RunSpending(job or new_id(0), tenant, "agent", "task")
    client.engine.run(add_to_bills(0, run.report({model: Amount(1, 2)})))
    return run.job


def check_bill_of_team(client: Client, job_id: str) -> None:
    bill = client.jobs.get(job_id).cost(by=["agent", "model"])
    assert (bill.cost, bill.tokens) == (1.5, 500)
    assert [(one.agent, one.model, one.cost, one.tokens) for one in bill.groups] == [
        ("bull", "", 1, 0),
        ("bear", "small", 0.2, 200),
        ("lead", "large", 0.2, 200),
        ("bull", "small", 0.1, 100),
    ]
    assert client.tasks.budgets(job_id)[0].spent == pytest.approx(1.5)


def test_the_bill_has_children_listeners_and_failed_attempts(working: Client) -> None:
    handle = team.options(budget=10, tenant="acme").enqueue(working)
    handle.result(60)

    check_bill_of_team(working, handle.id)
    by_task = working.jobs.get(handle.id).cost(by=["task"]).to_json()["groups"]
    assert [one["task"] for one in by_task] == ["member", "@bear.answer", "team"]
    assert working.jobs.cost(tenant="acme").cost == 1.5


@pytest.mark.integration
@pytest.mark.parametrize("model", [b"large", b"small"])
def test_lost_replies_add_nothing(proxy: LossyProxy, namespace: str, model: bytes) -> None:
    with coordq.connect(proxy.url, namespace=namespace) as client:
        proxy.drop_reply(model, times=3)
        with InProcessWorker(client, lead, bull, bear):
            handle = team.options(budget=10).enqueue(client)
            handle.result(60)

        proxy.wait_dropped(3)
        check_bill_of_team(client, handle.id)


@pytest.mark.integration
@pytest.mark.parametrize("isolation", ["none", "process"])
def test_the_stored_steps_of_a_killed_attempt_count_once(
    client: Client, new_worker: NewWorker, tmp_path: Path, isolation: str
) -> None:
    application = tmp_path / "crashing.py"
    application.write_text(CRASHING.replace("ISOLATION", repr(isolation)))
    new_worker(targets=(str(application),))
    handle = client.tasks.enqueue("crash_once", budget=100)

    handle.result(120)

    groups = client.jobs.get(handle.id).cost(by=["model"]).groups
    assert [(one.model, one.cost) for one in groups] == [("after", 2), ("before", 1)]
    assert client.tasks.budgets(handle.id)[0].spent == 3


def test_a_session_stops_at_the_budget(working: Client) -> None:
    handle = moderate.options(budget=500).enqueue(working)

    (letter,) = wait_until(working.bus.dead_letters.list)

    assert letter.reason.startswith("budget-exceeded")
    assert working.jobs.get(handle.id).cost().cost == 600


def test_a_run_that_was_silent_for_long_adds_only_its_increase(client: Client) -> None:
    run = RunSpending(new_id(0), "", "agent", "task", confirmed={"m": Amount(5, 5)})

    for _ in range(2):
        client.engine.run(add_to_bills(0, run.report({"m": Amount(7, 7)})))

    assert client.jobs.get(run.job).cost().cost == 2


def test_a_debate_stops_at_the_budget_of_a_task_that_has_ended(working: Client) -> None:
    may_speak.clear()
    handle = start.options(budget=1000).enqueue(working, topic="to.bull")
    handle.result(60)
    shard = shard_of(handle.id)
    record_key = keys.task(keys.root(working.namespace, shard), handle.id)
    wait_until(lambda: working.engine.execute(shard, "TTL", record_key) > 86_000)

    may_speak.set()

    (letter,) = wait_until(working.bus.dead_letters.list)
    assert letter.reason.startswith("budget-exceeded")
    assert calls == {"bull": 6, "bear": 5}
    assert working.jobs.get(handle.id).cost().cost == 1100

    working.tasks.retry(handle.id, budget=2000)

    wait_until(lambda: {one.id for one in working.bus.dead_letters.list()} - {letter.id})
    assert working.jobs.get(handle.id).cost().cost == 2100


def test_a_used_up_budget_stops_the_task_of_a_listener_but_no_free_listener(
    working: Client,
) -> None:
    handle = start.options(budget=0).enqueue(working, topic="relay")

    (failed,) = wait_until(lambda: working.tasks.list(state="failed"))

    assert (failed.name, failed.reason, failed.job_id) == ("member", "budget-exceeded", handle.id)
    assert not working.bus.dead_letters.list()


def test_a_message_from_outside_is_billed_to_its_tenant(working: Client) -> None:
    working.bus.ask("bear", "Why?", tenant="acme")

    assert working.jobs.cost(tenant="acme").tokens == 200


def test_the_cost_of_an_outside_agent_is_billed(client: Client) -> None:
    handle = client.tasks.enqueue("review", queue="outside")
    claimed = client.tasks.claim(me="ann", queues=["outside"])
    assert claimed is not None

    claimed.finish("Fine.", cost=7)

    (group,) = client.jobs.get(handle.id).cost(by=["agent"]).groups
    assert (group.agent, group.cost) == ("ann", 7)


def test_sums_by_tenant_and_period(client: Client) -> None:
    for tenant in ("acme", "acme", "globex", ""):
        record(client, "m", tenant=tenant)
    now, two_hours = datetime.now(UTC), timedelta(hours=2)

    by_tenant = client.jobs.cost(by=["tenant"]).groups
    recent = client.jobs.cost(tenant="acme", since=now - two_hours)

    assert [(one.tenant, one.cost) for one in by_tenant] == [("acme", 2), ("", 1), ("globex", 1)]
    assert (recent.cost, recent.tokens, recent.groups) == (2, 4, ())
    assert client.jobs.cost(until=now - two_hours).cost == 0
    assert client.jobs.cost(since=now + two_hours).cost == 0


def test_a_bill_has_a_bound_and_loses_nothing(client: Client) -> None:
    job = new_id(0)
    for number in range(JOBS.COST_GROUPS_MAX + 3):
        record(client, f"model {number}", job=job)

    bill = client.jobs.get(job).cost(by=["model"])

    assert (bill.cost, len(bill.groups)) == (JOBS.COST_GROUPS_MAX + 3, JOBS.COST_GROUPS_MAX + 1)
    assert (bill.groups[0].model, bill.groups[0].cost) == ("(other)", 3)


def test_the_bills_of_jobs_give_way_before_the_sums_of_tenants(client: Client) -> None:
    client.history.set(max_bytes=2000 * client.engine.shards)

    first, *_, last = [record(client, "m", tenant=f"t{number:02}") for number in range(20)]

    with pytest.raises(NotFound):
        client.jobs.get(first)
    assert client.jobs.get(last).cost().cost == 1
    assert client.jobs.cost().cost == 20


def test_the_sums_say_when_older_ones_were_deleted(client: Client) -> None:
    client.history.set(max_bytes=0)
    began_ms = client.engine.now_ms()
    for shard in range(client.engine.shards):
        sizes = f"{keys.root(client.namespace, shard)}bills:tenants:sizes"
        client.engine.execute(shard, "HSET", sizes, "#total", JOBS.TENANT_COST_BYTES_MIN)

    record(client, "m", tenant="acme")

    assert (client.jobs.cost().since_ms or 0) >= began_ms


def test_each_tenant_of_a_shared_flow_has_a_job_of_its_own(working: Client) -> None:
    flow = coordq.Flow("shared")
    for tenant in ("acme", "beta"):
        flow.task(member, key=tenant, tenant=tenant)
    working.flows.run(flow).result(60)

    for task in working.tasks.list(name="member"):
        groups = working.jobs.get(task.id).cost(by=["tenant"]).groups
        assert [(one.tenant, one.cost) for one in groups] == [(task.spec.tenant, 1.1)]


def test_deleting_bills_leaves_other_tenants_alone(client: Client) -> None:
    first, second, other = (record(client, "m", tenant=one) for one in ("acme", "acme", "globex"))

    client.jobs.get(first).erase()
    assert client.jobs.get(first).cost().cost == 0
    assert client.jobs.get(second).cost().cost == 1
    client.tenants.erase("acme")

    with pytest.raises(NotFound):
        client.jobs.get(second)
    assert client.jobs.get(other).cost().cost == client.jobs.cost().cost == 1


def test_bad_input(client: Client) -> None:
    for by in ("agent", ["colour"]):
        with pytest.raises(InvalidOption, match="give a list"):
            client.jobs.cost(by=by)  # type: ignore[arg-type]
    with pytest.raises(InvalidInput, match="give a name"):
        FakeContext().spend(1, model="x" * 201)
