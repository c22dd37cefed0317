"""The tasks and claims of a plan belong to the job that runs it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coordq
from coordq import Agent, Client, Context, SyncContext
from coordq.errors import TaskCancelled
from coordq.testing import InProcessWorker
from tests.waiting import wait_until

pytestmark = pytest.mark.integration
lead = Agent("lead")


@lead.task
async def sleep(ctx: Context) -> None:
    await ctx.wait_signal("never")


@lead.task
async def manage(ctx: Context, *, run: bool) -> None:
    async with await ctx.client.plans.open("launch", me="lead") as plan:
        plan.update({"first": {}, "second": {}, "built": {"task": "sleep"}})
    await (ctx.run_plan("launch") if run else ctx.wait_signal("done"))


@lead.task
async def announce(ctx: Context) -> None:
    await ctx.publish("start", "built")


@lead.on("start")
def start_item(ctx: SyncContext, body: str) -> None:
    with ctx.client.plans.open("launch", me="listener") as plan:
        plan.start(body)


@pytest.fixture(params=[1, 3], ids=["one-shard", "three-shards"])
def client(request: pytest.FixtureRequest, redis_url: str, namespace: str) -> Iterator[Client]:
    url = f"{redis_url}?shards={request.param}"
    with coordq.connect(url, namespace=namespace) as client, InProcessWorker(client, lead):
        yield client


def task_of(client: Client, item: str) -> coordq.Task:
    wait_until(lambda: client.plans.list() and item in client.plans.get("launch"))
    return client.tasks.get(wait_until(lambda: client.plans.get("launch")[item].task_id))


def test_claims_spend_from_the_job_and_stop_with_it(client: Client) -> None:
    client.limits.set("tenant", concurrency=10)
    first = client.tasks.enqueue("manage", {"run": True}, tenant="acme", budget=10)
    built = task_of(client, "built")
    with client.plans.open("launch", me="outsider") as plan:
        plan.claim("first").finish(cost=3)
        claim = plan.claim("second")
        claimed = client.tasks.get(claim.id)
        assert (built.job_id, claimed.job_id, claimed.spec.tenant) == (first.id, first.id, "acme")
        assert client.tasks.get(built.spec.parent).job_id == first.id
        assert client.tasks.budgets(first.id)[0].spent == 3

        client.jobs.get(first.id).cancel()

        with pytest.raises(TaskCancelled):
            claim.beat()
    wait_until(lambda: client.tasks.get(built.id).state == "cancelled")


def test_without_a_run_claims_belong_to_the_creator_until_it_succeeds(client: Client) -> None:
    first = client.tasks.enqueue("manage", {"run": False})
    wait_until(lambda: first.describe().state == "suspended")
    with client.plans.open("launch", me="outsider") as plan:
        assert client.tasks.get(plan.claim("first").id).job_id == first.id

        client.tasks.signal("done")
        first.result(timeout=60)

        later = plan.claim("second")
        assert client.tasks.get(later.id).job_id == later.id


def test_an_item_that_a_listener_starts_is_in_its_job(client: Client) -> None:
    with client.plans.open("launch", me="lead") as plan:
        plan.add("built", task="sleep")
    first = client.tasks.enqueue("announce", tenant="acme")

    assert task_of(client, "built").job_id == first.id
