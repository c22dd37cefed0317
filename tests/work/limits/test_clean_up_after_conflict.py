"""A task that a limit cancels for a newer one cleans up, like any cancelled task."""

from __future__ import annotations

import pytest

import coordq
from coordq import Agent, Context
from coordq.testing import InProcessWorker
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("number", [0, 1])
def test_a_task_that_wakes_after_its_successor_has_started_cleans_up(
    sharded_url: str, number: int
) -> None:
    """It must neither finish its outdated work, nor keep what it has rented."""
    agent = Agent("deploys")
    done: list[str] = []

    @agent.task(limits=["site"])
    async def deploy(ctx: Context) -> None:
        await ctx.step("rent", done.append, "rent")
        try:
            await ctx.wait_signal("go")
            await ctx.step("publish", done.append, "publish")
        finally:
            await ctx.step.options(cleanup=True)("return", done.append, "return")

    with coordq.connect(sharded_url) as client:
        client.limits.set("site", concurrency=1, on_conflict="cancel-oldest")
        first, own = (ShardClient(client.engine, one) for one in (0, number))
        with InProcessWorker(client, agent):
            old = deploy.options(id=coordq.new_id(number)).enqueue(client)
            wait_until(lambda: old.describe().state == "suspended")
            wait_until(lambda: not first.execute("EXISTS", first.key("permits:site")))
            client.tasks.enqueue("job", limits=["site"])
            successor = first.claim_only(lease_ms=600_000)
            client.tasks.signal("go")
            wait_until(lambda: {"cancelling", "cancelled"} & set(own.event_kinds(old.id)))
            first.finish_one(successor)
            wait_until(lambda: old.describe().state.ended)

        assert (old.describe().state, done) == ("cancelled", ["rent", "return"])
        own.audit()
