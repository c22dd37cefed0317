"""Chapter 3. The task context.

A handler's `ctx` describes the current attempt, and lets it report progress, write logs and enqueue
tasks. It is similar to `self` in a bound Celery task.
"""

from __future__ import annotations

import pytest

from coordq import Client

AGENTS = """
from coordq import Agent, Context

agent = Agent("worker")


@agent.task(timeout=60)
async def describe(ctx: Context) -> dict:
    return {
        "id": ctx.task_id,
        "attempt": ctx.attempt,
        "fence": ctx.fence,
        "key": ctx.idempotency_key,
        "remaining": ctx.remaining(),
        "trace": ctx.headers.get("trace"),
    }


@agent.task
async def chapters(ctx: Context, count: int) -> int:
    for number in range(1, count + 1):
        ctx.log(f"reading chapter {number}")
        ctx.progress(number, count, "reading")
    return count


@agent.task
async def split(ctx: Context, numbers: list[int]) -> list[str]:
    handles = await ctx.client.tasks.enqueue_many(("square", {"n": n}) for n in numbers)
    return [handle.id for handle in handles]


@agent.task
async def square(n: int) -> int:
    return n * n
"""
pytestmark = pytest.mark.usefixtures("worker")


def test_the_context_has_the_task_id_and_attempt(client: Client) -> None:
    """The id is the same in all attempts. Attempts count from 1."""
    handle = client.tasks.enqueue("describe")
    seen = handle.result(timeout=60)

    assert (seen["id"], seen["attempt"]) == (handle.id, 1)
    assert 0 < seen["remaining"] <= 60


def test_the_fencing_token_increases_with_every_claim(client: Client) -> None:
    """A worker claims a task to run it, and each claim gets a larger number, `ctx.fence`.

    Send it with your writes to other systems. A system that refuses smaller numbers than it has
    seen is safe from a stalled worker whose task was given to another worker.
    """
    first = client.tasks.run("describe", wait_timeout=60)
    second = client.tasks.run("describe", wait_timeout=60)

    assert second["fence"] > first["fence"] > 0
    assert first["key"] != second["key"]


def test_headers_carry_metadata(client: Client) -> None:
    """Use headers for data that is not an argument, such as a trace context or a user id."""
    seen = client.tasks.run("describe", headers={"trace": "00-abc-01"}, wait_timeout=60)

    assert seen["trace"] == "00-abc-01"


def test_a_task_reports_its_progress(client: Client) -> None:
    """Any client can read the progress, while the task runs and afterwards."""
    handle = client.tasks.enqueue("chapters", {"count": 3})
    handle.result(timeout=60)
    progress = client.tasks.progress(handle.id)

    assert progress is not None
    assert (progress["done"], progress["total"], progress["message"]) == (3, 3, "reading")


def test_a_task_has_a_log_of_its_own(client: Client) -> None:
    """The last 1,000 lines are kept for a day, so you need not search the logs of all workers."""
    handle = client.tasks.enqueue("chapters", {"count": 2})
    handle.result(timeout=60)

    assert client.tasks.logs(handle.id) == ["reading chapter 1", "reading chapter 2"]


def test_a_task_may_enqueue_tasks(client: Client) -> None:
    """`ctx.client` is connected to the worker's namespace. It is async in an async handler."""
    ids = client.tasks.run("split", {"numbers": [2, 3]}, wait_timeout=60)

    assert [client.tasks.result(task_id, timeout=60) for task_id in ids] == [4, 9]
