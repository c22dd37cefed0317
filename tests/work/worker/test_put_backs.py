"""Tests that no task is claimed and put back again and again without `why` saying so."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordq import Agent, Backoff, Client, Context, Snooze
from coordq.testing import InProcessWorker, run_burst
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def test_why_counts_the_snoozes_of_a_task(client: Client) -> None:
    """Its attempt stays at 0, so it would look like a task that has never started."""
    agent = Agent("sleepy")
    delays = [0, 0, 600]

    @agent.task
    async def poll() -> None:
        raise Snooze(delays.pop(0))

    handle = poll.enqueue(client)
    with InProcessWorker(client, agent):
        wait_until(lambda: not delays and handle.describe().state == "scheduled")

    assert client.tasks.why(handle.id).endswith(
        "It was claimed and put back 3 times in a row without using an attempt, most recently "
        "because its handler raised Snooze."
    )


def test_why_counts_the_restarts_of_a_task_that_outlasts_its_workers(client: Client) -> None:
    """A task that takes longer than the time between two deploys never ends."""
    agent = Agent("slow")

    @agent.task
    def export(ctx: Context) -> None:
        wait_until(lambda: ctx.cancelled)

    handle = export.enqueue(client)
    for _ in range(2):
        # A worker with a free slot may have a claim call in flight when it stops. That call can get
        # the task that the worker has just put back, and the task is then put back once more.
        with InProcessWorker(client, agent, concurrency=1, drain_timeout=0):
            wait_until(lambda: handle.describe().state == "running")

    assert "2 times in a row" in client.tasks.why(handle.id)
    assert "its worker process was shutting down" in client.tasks.why(handle.id)


@pytest.mark.parametrize("end", ["succeeded", "scheduled", "suspended", "cancelled"])
def test_the_count_is_deleted_when_the_task_gets_further(client: Client, end: str) -> None:
    """Nothing may stay in Redis, and `why` must not speak of a loop that is over."""
    agent = Agent("worker")

    @agent.task(backoff=Backoff.fixed(600))
    async def job(ctx: Context) -> None:
        if end == "suspended":
            await ctx.wait_signal("go")
        if end == "scheduled":
            raise ConnectionError

    handle = job.enqueue(client)
    claimed = client.tasks.claim(me="ada", names=["job"])
    assert claimed is not None
    claimed.release()
    assert "once without using an attempt, because the agent" in client.tasks.why(handle.id)

    if end == "cancelled":
        handle.cancel()
    run_burst(client, agent)

    assert handle.describe().state == end
    assert client.engine.execute(0, "KEYS", f"*put-backs:{handle.id}") == []


RESUMED = """
import coordq

agent = coordq.Agent("resumed")

@agent.task(timeout=600)
async def nap(ctx: coordq.Context) -> str:
    await ctx.sleep(0.01)
    return "awake"
"""


def test_a_child_runs_the_task_that_has_reached_its_limit(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """A resumed task loads its state first, and each new child gave it back in that time."""
    file = tmp_path / "resumed.py"
    file.write_text(RESUMED)
    new_worker(targets=(str(file),), max_tasks=1)

    assert client.tasks.run("nap", timeout=60) == "awake"
