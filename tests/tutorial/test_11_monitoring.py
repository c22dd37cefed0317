"""Chapter 11. Monitoring."""

from __future__ import annotations

import pytest

from coordq import Client

AGENTS = """
from coordq import Agent

agent = Agent("adder")


@agent.task
async def add(a: int, b: int) -> int:
    return a + b
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_tasks_are_listed_by_state_queue_and_name(client: Client) -> None:
    """Running tasks come first, then those that wait, then failed and recently finished ones."""
    later = client.tasks.enqueue("add", {"a": 1, "b": 1}, delay=3600)
    client.tasks.run("add", {"a": 1, "b": 2}, wait_timeout=60)

    assert [task.id for task in client.tasks.list(state="scheduled", name="add")] == [later.id]
    assert [task.result for task in client.tasks.list(state="succeeded")] == [3]


def test_events_record_the_history_of_a_task(client: Client) -> None:
    """Each change of state writes an event, atomically with the change itself."""
    handle = client.tasks.enqueue("add", {"a": 2, "b": 2})
    handle.result(timeout=60)
    history = [event.kind for event in client.events() if event.subject == handle.id]

    assert history == ["ready", "running", "succeeded"]


def test_events_can_be_read_from_a_position(client: Client) -> None:
    """`event.at` is a cursor. Pass it as `after` to read only newer events."""
    client.tasks.run("add", {"a": 1, "b": 1}, wait_timeout=60)
    seen = list(client.events())
    client.tasks.enqueue("add", {"a": 1, "b": 1}, queue="elsewhere")

    assert [event.queue for event in client.events(after=seen[-1].at)] == ["elsewhere"]


def test_stats_summarize_queues_and_workers(client: Client) -> None:
    """One round trip returns the queues, counts of running and failed tasks, and the workers."""
    stats = client.stats()

    assert "default" in [queue.name for queue in stats.queues]
    assert (len(stats.workers), stats.dead_letters) == (1, 0)


def test_get_returns_the_details_of_a_task(client: Client) -> None:
    """They include state, attempts, times and options, and can be converted to JSON."""
    handle = client.tasks.enqueue("add", {"a": 2, "b": 2}, priority="high")
    handle.result(timeout=60)
    shown = handle.get().to_json()

    assert (shown["state"], shown["attempt"], shown["result"]) == ("succeeded", 1, 4)
    assert (shown["priority"], shown["args"]) == ("high", {"a": 2, "b": 2})
