"""Tests that a worker with `burst` ends when no task can start now."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
import redis

from coordq import Client
from coordq.base.ids import shard_of
from coordq.engine import keys
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess, started

pytestmark = pytest.mark.integration

AGENT = """
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context

agent = Agent("waits")


@agent.task
async def part(n: int) -> int:
    return n


@agent.task
async def whole(ctx: Context) -> int:
    parts = [await ctx.spawn("part", {"n": n}) for n in range(5)]
    return sum(await ctx.wait_for(parts))


@agent.task
async def later(ctx: Context) -> str:
    await ctx.sleep(3600)
    return "over"


@agent.task
async def ask(ctx: Context) -> str:
    return (await ctx.wait_approval("ship", timeout=3600)).value or "yes"
"""


def burst(folder: Path, redis_url: str, client: Client) -> int:
    """Run a worker until it ends by itself, and return its exit code."""
    target = folder / "waits.py"
    target.write_text(AGENT)
    settings = {"targets": (str(target),), "burst": True, "processes": 2}
    with WorkerProcess(folder, redis_url, client.namespace, **settings) as worker:
        return worker.wait()


@pytest.mark.long
def test_burst_waits_for_children_but_not_for_approvals_or_delays(
    tmp_path: Path, redis_url: str, client: Client
) -> None:
    """A parent goes on when its children have ended; the others wait for the next worker."""
    whole = client.tasks.enqueue("whole")
    later, ask = client.tasks.enqueue("later"), client.tasks.enqueue("ask")
    tomorrow = client.tasks.enqueue("part", {"n": 1}, delay=3600)

    assert burst(tmp_path, redis_url, client) == 0

    assert whole.describe().result == 10
    assert [each.describe().state for each in (later, ask)] == ["suspended", "suspended"]
    assert tomorrow.describe().state == "scheduled"

    client.tasks.approve(ask.id, by="somebody")
    assert burst(tmp_path, redis_url, client) == 0
    assert ask.describe().state == "succeeded"
    assert later.describe().state == "suspended"


@pytest.mark.long
def test_burst_runs_the_task_of_the_last_worker_that_died(
    tmp_path: Path, redis_url: str, client: Client
) -> None:
    """With no worker alive an expired lease comes back late, since Redis may have been away."""
    gate, settings = tmp_path / "gate", {"beat_s": 1.0, "lease_s": 6.0}  # longer than a start takes
    task = client.tasks.enqueue("gated", {"path": str(gate)})
    with WorkerProcess(tmp_path, redis_url, client.namespace, **settings) as worker:
        wait_until(lambda: started(gate), what="the first run")
        worker.signal_all(signal.SIGKILL)
    gate.touch()
    leases = keys.worker_leases(keys.root(client.namespace, shard_of(task.id)))
    with redis.Redis.from_url(redis_url) as plain:
        wait_until(lambda: plain.zcount(leases, 0, plain.time()[0] * 1000), what="the lease's end")

    with WorkerProcess(tmp_path, redis_url, client.namespace, burst=True, **settings) as worker:
        assert worker.wait() == 0

    assert task.describe().state == "succeeded"
