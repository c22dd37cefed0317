"""The job follows every edge that the tenant follows."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow, SyncContext
from coordq.errors import NotFound
from coordq.testing import InProcessWorker
from tests.raising import raises_code
from tests.waiting import wait_until

lead, clerk = Agent("lead"), Agent("clerk")
seen: dict[str, tuple[str | None, str | None]] = {}
correlations: dict[str, str] = {}


@lead.task
async def member(ctx: Context, edge: str) -> None:
    seen[edge] = ctx.job_id, ctx.tenant


@lead.task
async def parent(ctx: Context, edge: str) -> None:
    await ctx.publish("news", f"message of {edge}")
    await ctx.spawn(member, {"edge": f"child of {edge}"})


@clerk.on("news")
async def read_news(ctx: Context, body: str) -> None:
    correlations[body] = ctx.message.correlation_id
    await note(ctx, body)


@clerk.on()
async def read_mail(ctx: Context, body: str) -> None:
    await note(ctx, body)


async def note(ctx: Context, edge: str) -> None:
    await member.enqueue(ctx.client, edge=f"task of {edge}")
    seen[edge] = ctx.job_id, ctx.tenant


@lead.task
async def everything(ctx: Context) -> None:
    await ctx.spawn(parent, {"edge": "spawn"})
    await member.enqueue(ctx.client, edge="enqueue")
    await ctx.client.tasks.enqueue_many([("member", {"edge": "bulk"})])
    await ctx.client.tasks.enqueue("member", {"edge": "delayed"}, delay=0.01, unique="one")
    flow = Flow("inner")
    flow.task(parent, {"edge": "flow"})
    await ctx.client.flows.run(flow)
    await ctx.publish("news", "publish")
    await ctx.client.bus.publish("news", "client's publish")
    await ctx.ask("clerk", "question")
    session = await ctx.client.sessions.open("?", participants=["clerk"], agent="lead")
    await session.say("turn")


@lead.task
def in_pool(ctx: SyncContext) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(member.enqueue, ctx.client, edge="pool").result()


@lead.task(budget=100)
async def leavers(ctx: Context, other_url: str) -> dict[str, str]:
    await ctx.publish("news", "other tenant's message", tenant="beta")
    await ctx.client.schedules.add("soon", "member", {"edge": "schedule"}, every="1h")
    async with await coordq.connect_async(other_url) as elsewhere:
        foreign = await member.enqueue(elsewhere, edge="")
        await elsewhere.bus.publish("news", "")
    return {
        "detached": await ctx.spawn(member, {"edge": "detached"}, detached=True),
        "other tenant": await ctx.spawn(member, {"edge": "other tenant"}, tenant="beta"),
        "foreign": foreign.id,
    }


@lead.task
async def own_job(ctx: Context) -> Any:
    await asyncio.sleep(0)
    return ctx.job.id, (await ctx.job.status()).unfinished


@pytest.fixture(params=[1, 3], ids=["one shard", "three shards"])
def client(request: pytest.FixtureRequest, url: str) -> Iterator[Client]:
    seen.clear()
    correlations.clear()
    sharded = f"{url}&shards={request.param}"
    with coordq.connect(sharded) as client, InProcessWorker(client, lead, clerk):
        yield client


def test_all_that_a_task_causes_has_its_job_and_tenant(client: Client) -> None:
    messages = {"publish", "client's publish", "question", "turn"}
    messages |= {"message of spawn", "message of flow"}
    tasks = {"child of spawn", "child of flow", "enqueue", "bulk", "delayed"}
    edges = messages | tasks | {f"task of {edge}" for edge in messages}

    handle = client.tasks.enqueue("everything", tenant="acme")

    wait_until(lambda: set(seen) == edges, what="every edge")
    assert set(seen.values()) == {(handle.id, "acme")}
    assert set(correlations.values()) == {handle.id}
    job = client.jobs.get(handle.id)
    wait_until(lambda: job.status().unfinished == 0)
    assert not list(client.engine.execute(0, "KEYS", f"cq:{{{client.namespace}.*job-members:*"))


def test_a_thread_pool_passes_the_job_on(client: Client) -> None:
    handle = in_pool.enqueue(client)

    assert wait_until(lambda: seen.get("pool")) == (handle.id, None)


def test_a_flow_from_outside_is_one_job(client: Client) -> None:
    flow = Flow("outer")
    flow.task(member, {"edge": "first"})
    flow.task(parent, {"edge": "second"})

    handle = client.flows.run(flow)

    wait_until(lambda: len(seen) == 4)
    assert set(seen.values()) == {(handle.id, None)}
    assert client.jobs.get(handle.id).id == handle.id


def test_a_message_from_outside_has_no_job(client: Client) -> None:
    client.bus.publish("news", "hello")

    wait_until(lambda: len(seen) == 2)
    (task,) = client.tasks.list(name="member")
    assert seen == {"hello": (None, None), "task of hello": (task.id, None)}


def test_what_starts_a_job_of_its_own(client: Client, url: str) -> None:
    with coordq.connect(f"{url}-other") as elsewhere, elsewhere.bus.subscribe("news") as news:
        handle = client.tasks.enqueue("leavers", {"other_url": f"{url}-other"}, tenant="acme")
        ids = handle.result(timeout=30)
        foreign_task = elsewhere.tasks.get(ids["foreign"])
        foreign_message = next(iter(news)).message
    run = client.schedules.trigger("soon")

    wait_until(
        lambda: {"detached", "other tenant", "schedule", "other tenant's message"} <= {*seen}
    )
    assert seen["detached"] == (ids["detached"], "acme")
    assert [one.task_id for one in client.tasks.budgets(ids["detached"])] == [handle.id]
    assert seen["other tenant"] == (ids["other tenant"], "beta")
    assert seen["other tenant's message"] == (None, "beta")
    assert seen["schedule"] == (run.id, "acme")
    assert (foreign_task.job_id, foreign_task.spec.inherited_budgets) == (foreign_task.id, ())
    assert (foreign_message.job_id, foreign_message.budgets) == ("", "")


def test_a_job_is_found_by_any_of_its_tasks_even_in_the_history(client: Client) -> None:
    handle = in_pool.enqueue(client)
    handle.result(timeout=30)
    (task,) = wait_until(lambda: list(client.tasks.list(state="succeeded", name="member")))
    assert client.jobs.get(task.id).id == handle.id

    client.tasks.purge_results()

    assert client.history.get(task.id).job_id == handle.id
    assert client.jobs.get(task.id).id == client.jobs.get(handle.id).id == handle.id
    with raises_code(NotFound, "job-not-found"):
        client.jobs.get(coordq.new_id())


def test_a_handler_has_its_job(client: Client) -> None:
    handle = own_job.enqueue(client)

    assert list(handle.result(timeout=30)) == [handle.id, 0]
