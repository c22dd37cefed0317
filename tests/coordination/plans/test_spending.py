"""A plan's spending includes all attempts of its items, whichever job they have run in."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordq import Agent, Client, Context
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans._sync.spending import read_spending
from coordq.engine import keys
from coordq.testing import InProcessWorker
from dashboard import sample
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

WORKER = """
import os, signal
from pathlib import Path
from coordq import Agent, Context
agent = Agent("writer")

@agent.task
async def write(ctx: Context, mark: str = "") -> None:
    await ctx.step("draft", ctx.spend, 100)
    if mark and not Path(mark).exists():
        Path(mark).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    await ctx.step("polish", ctx.spend, 10)
"""
agent = Agent("lead")


@agent.task
async def lead(ctx: Context) -> None:
    ctx.spend(1000)
    async with await ctx.client.plans.open("book", me="lead") as plan:
        plan.add("a")


@pytest.mark.long
def test_killed_attempts_count_in_every_run_and_without_one(client: Client, tmp_path: Path) -> None:
    (tmp_path / "writer.py").write_text(WORKER)

    def add(item: str) -> str:
        plan.add(item, task="write", args={"mark": str(tmp_path / item)})
        plan.sync()
        return item

    with (
        sample.running(client, "worker", str(tmp_path / "writer.py")),
        client.plans.open("book", me="ada") as plan,
    ):
        plan.start(add("alone")).result(timeout=60)
        assert read_spending(client, "book").agents == {"writer": 110}
        add("first")
        client.plans.run("book").result(timeout=60)
        add("second")
        client.plans.run("book", again=True).result(timeout=60)

    spending = read_spending(client, "book")
    assert (spending.cost, spending.agents) == (330, {"writer": 330})
    assert [task.cost for task in client.plans.get("book")._tasks.values()] == [110] * 3


def test_an_item_outside_the_job_adds_to_what_the_lead_has_spent(client: Client) -> None:
    """The job has succeeded, so the claim is a job of its own."""
    with InProcessWorker(client, agent):
        client.tasks.enqueue("lead").result(timeout=60)
    with client.plans.open("book", me="ada") as plan:
        wait_until(plan.claim).finish(cost=50)

    spending = read_spending(client, "book")

    assert (spending.cost, spending.agents) == (1050, {"lead": 1000, "ada": 50})


def test_the_item_costs_of_an_older_release_count(client: Client) -> None:
    with client.plans.open("book", me="ada") as plan:
        plan.add("a")
        wait_until(plan.claim).finish(cost=50)
    key = plan_keys.plan_item_tasks(keys.root(client.namespace, 0), "book")
    client.engine.execute(0, "HSET", key, "cost:earlier", 7)

    assert read_spending(client, "book").cost == 57
