"""Chapter 26. Throttle and debounce.

`on_duplicate` sets what happens when a task is enqueued with a unique key (chapter 7) that is
already in use.
"""

from __future__ import annotations

import pytest

from coordq import Client
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AGENTS = """
import asyncio

from coordq import Agent, Context

agent = Agent("indexer")


@agent.task
async def index(text: str) -> str:
    return text


@agent.task
async def rebuild(ctx: Context, version: int) -> int:
    while version == 1 and "gate" not in [queue.name for queue in await ctx.client.queues.list()]:
        await asyncio.sleep(0.01)  # runs until the test creates the queue "gate"
    return version
"""


def test_throttle_keeps_the_first_task(client: Client) -> None:
    """Only one task is created per `unique_for` period. Later ones are dropped."""
    options = {"unique": "home", "unique_for": 60, "on_duplicate": "throttle"}
    first = client.tasks.enqueue("index", {"text": "one"}, **options)
    second = client.tasks.enqueue("index", {"text": "two"}, **options)

    assert second.id == first.id
    assert client.tasks.get(first.id).args == {"text": "one"}


def test_replace_keeps_the_latest_arguments(client: Client) -> None:
    """The waiting task keeps its place in the queue, and gets the newer arguments."""
    options = {"unique": "page", "on_duplicate": "replace"}
    first = client.tasks.enqueue("index", {"text": "one"}, **options)
    second = client.tasks.enqueue("index", {"text": "two"}, **options)

    assert second.id == first.id
    assert client.tasks.get(first.id).args == {"text": "two"}


def test_debounce_waits_until_the_duplicates_stop(client: Client) -> None:
    """Each duplicate restarts the delay. `unique_for` limits how long the task can be postponed."""
    options = {"unique": "feed", "on_duplicate": "debounce", "delay": 60, "unique_for": 600}
    first = client.tasks.enqueue("index", {"text": "one"}, **options)
    second = client.tasks.enqueue("index", {"text": "two"}, **options)

    assert second.id == first.id
    assert client.tasks.get(first.id).state == "scheduled"
    assert client.tasks.get(first.id).args == {"text": "two"}


@pytest.mark.usefixtures("worker")
def test_keep_last_runs_once_more_with_the_latest_arguments(client: Client) -> None:
    """While one task runs, at most one more waits. Further duplicates replace its arguments."""
    options = {"unique": "site", "on_duplicate": "keep-last"}
    first = client.tasks.enqueue("rebuild", {"version": 1}, **options)
    wait_until(lambda: client.tasks.get(first.id).state == "running")

    second = client.tasks.enqueue("rebuild", {"version": 2}, **options)
    third = client.tasks.enqueue("rebuild", {"version": 3}, **options)
    client.tasks.enqueue("index", {"text": "the first may end"}, queue="gate")

    assert second.created
    assert third.id == second.id
    assert first.result(timeout=60) == 1
    assert second.result(timeout=60) == 3
