"""A dead letter that a purge had to keep is deleted when the task that needed it has ended."""

from __future__ import annotations

import pytest

from coordq import Agent, Client, Context, Reject
from coordq.testing import run_burst

agent = Agent("purged")


@agent.task
async def child() -> None:
    pass


@agent.task
async def fail_with_child(ctx: Context) -> None:
    await ctx.wait_for(await ctx.spawn("child"))
    raise Reject("planned")


@agent.task
async def watch(ctx: Context, task_id: str) -> None:
    await ctx.wait_for(task_id, return_errors=True)
    await ctx.wait_signal("go")


@pytest.mark.integration
def test_children_that_share_its_budget_do_not_keep_it(client: Client) -> None:
    """They need its record, and it needs them, so each would keep the other for ever."""
    failed = client.tasks.enqueue("fail_with_child", budget=10)
    watcher = client.tasks.enqueue("watch", {"task_id": failed.id})
    run_burst(client, agent)
    assert client.dead_letters.purge(everything=True) == 0

    client.tasks.signal("go")
    run_burst(client, agent)

    assert watcher.describe().state == "succeeded"
    assert not client.tasks.list(state="failed")
