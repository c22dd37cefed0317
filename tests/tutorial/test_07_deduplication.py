"""Chapter 7. Deduplication.

Unique keys and your own task ids prevent duplicate tasks. Each task still runs at least once, not
exactly once: after a crash its handler runs again.
"""

from __future__ import annotations

import pytest

import coordq
from coordq import Client
from coordq.errors import DuplicateTask

pytestmark = pytest.mark.integration

AGENTS = """
from coordq import Agent

agent = Agent("printer")


@agent.task
async def print_report(day: str) -> str:
    return f"report of {day}"
"""


def test_a_unique_key_admits_one_task_at_a_time(client: Client) -> None:
    """Until the first task ends, an enqueue with the same key returns that task's handle."""
    first = client.tasks.enqueue("print_report", {"day": "monday"}, unique="monday")
    second = client.tasks.enqueue("print_report", {"day": "monday"}, unique="monday")

    assert (first.created, second.created) == (True, False)
    assert first.id == second.id


def test_a_duplicate_can_be_refused(client: Client) -> None:
    """Use `on_duplicate="reject"` when the producer should treat a duplicate as an error."""
    client.tasks.enqueue("print_report", {"day": "tuesday"}, unique="tuesday")

    with pytest.raises(DuplicateTask):
        client.tasks.enqueue(
            "print_report", {"day": "tuesday"}, unique="tuesday", on_duplicate="reject"
        )


@pytest.mark.usefixtures("worker")
def test_a_key_is_free_again_when_its_task_has_ended(client: Client) -> None:
    """By default a key only prevents duplicates of an unfinished task."""
    first = client.tasks.enqueue("print_report", {"day": "friday"}, unique="friday")
    first.result(timeout=60)

    assert client.tasks.enqueue("print_report", {"day": "friday"}, unique="friday").created


@pytest.mark.usefixtures("worker")
def test_a_key_can_be_held_for_a_time(client: Client) -> None:
    """With `unique_for=3600` at most one report is made per hour, however often it is requested."""
    options = {"unique": "hourly", "unique_for": 3600}
    first = client.tasks.enqueue("print_report", {"day": "today"}, **options)
    first.result(timeout=60)

    assert not client.tasks.enqueue("print_report", {"day": "today"}, **options).created


def test_an_id_makes_an_enqueue_safe_to_repeat(client: Client) -> None:
    """Create the id first and store it with your data. After a crash, enqueue with the same id."""
    order = coordq.new_id()
    client.tasks.enqueue("print_report", {"day": "sunday"}, id=order, queue="once")
    client.tasks.enqueue("print_report", {"day": "sunday"}, id=order, queue="once")

    assert client.queues.get("once").enqueued == 1
