"""Chapter 5. Delays, timeouts and expiry."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from coordq import Client, TaskState
from coordq.errors import TaskFailed
from tests.raising import raises_code

AGENTS = """
import asyncio

from coordq import Agent

agent = Agent("clock")


@agent.task
async def tick() -> str:
    return "tock"


@agent.task(timeout=0.1, max_attempts=1)
async def too_slow() -> None:
    await asyncio.sleep(60)
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_a_task_may_be_delayed(client: Client) -> None:
    """`delay` takes seconds or a timedelta, like Celery's `countdown`.

    Until then the task is in the state `scheduled` and occupies no worker.
    """
    handle = client.tasks.enqueue("tick", delay=timedelta(hours=1))
    soon = client.tasks.enqueue("tick", delay=0.1)

    assert handle.get().state is TaskState.SCHEDULED
    assert soon.result(timeout=60) == "tock"


def test_a_task_may_start_at_a_given_time(client: Client) -> None:
    """`at` is like Celery's `eta`. It needs a time zone, because local time differs by machine."""
    moment = datetime.now(UTC) + timedelta(minutes=5)
    task = client.tasks.enqueue("tick", at=moment).get()

    assert 290_000 < (task.due_in_ms or 0) <= 300_000
    with raises_code("invalid-time", match="no time zone"):
        client.tasks.enqueue("tick", at=datetime(2030, 1, 1))  # noqa: DTZ001


def test_an_attempt_can_time_out(client: Client) -> None:
    """`timeout` stops a run that takes too long; that counts as a failed attempt."""
    with pytest.raises(TaskFailed) as caught:
        client.tasks.run("too_slow", wait_timeout=60)
    assert caught.value.reason == "timeout"


def test_a_task_expires_if_it_does_not_start_in_time(client: Client) -> None:
    """After `expires` the task becomes a dead letter instead of running hours too late."""
    client.queues.pause("default")
    handle = client.tasks.enqueue("tick", expires=0.1)

    with pytest.raises(TaskFailed) as caught:
        handle.result(timeout=60)
    assert caught.value.reason == "expired"
    client.queues.resume("default")


def test_a_delayed_task_can_be_started_early(client: Client) -> None:
    """`retry` makes a scheduled task ready now."""
    handle = client.tasks.enqueue("tick", delay=3600)
    client.tasks.retry(handle.id)

    assert handle.result(timeout=60) == "tock"
