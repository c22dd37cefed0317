"""Chapter 2. Typed tasks.

A producer that can import the handlers calls them like functions, with checked arguments and typed
results.
"""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.errors import InvalidArguments

AGENTS = '''
from dataclasses import dataclass

from coordq import Agent, Context

agent = Agent("reader")


@dataclass
class Page:
    url: str
    words: int


@agent.task(timeout=30, max_attempts=5)
async def fetch(ctx: Context, url: str, depth: int = 1) -> Page:
    """The optional `ctx` comes first. The worker supplies it, not the producer."""
    return Page(url, words=100 * depth)


@agent.task(name="shout", queue="default")
def make_loud(text: str) -> str:
    return text.upper()
'''
pytestmark = pytest.mark.usefixtures("worker")


def test_a_task_is_enqueued_like_a_call(client: Client, agents: Any) -> None:
    """`enqueue` takes the client and then the handler's arguments, like Celery's `delay`."""
    handle = agents.fetch.enqueue(client, "https://example.org", depth=2)

    assert handle.result(timeout=60) == agents.Page("https://example.org", words=200)


def test_results_have_their_type(client: Client, agents: Any) -> None:
    """The result has the handler's return type: a dataclass, a pydantic model or plain JSON."""
    page = agents.fetch.run(client, "https://example.org")

    assert isinstance(page, agents.Page)
    assert page.words == 100


def test_wrong_arguments_raise_in_the_producer(client: Client, agents: Any) -> None:
    """The error points at the line with the mistake, and nothing is enqueued."""
    with pytest.raises(InvalidArguments):
        agents.fetch.enqueue(client, "https://example.org", depht=2)
    with pytest.raises(InvalidArguments):
        agents.fetch.enqueue(client)


def test_options_are_given_before_the_call(client: Client, agents: Any) -> None:
    """`options` overrides the task's defaults for a call, like Celery's `apply_async`."""
    handle = agents.fetch.options(priority="high", delay=3600).enqueue(client, "https://a.example")

    assert (handle.get().priority, handle.get().max_attempts) == ("high", 5)


def test_a_task_name_can_differ_from_the_function_name(client: Client, agents: Any) -> None:
    """Producers use the name from `name=`, so the function can be renamed freely."""
    assert client.tasks.run("shout", {"text": "hi"}, wait_timeout=60) == "HI"
    assert agents.make_loud.name == "shout"


def test_a_task_is_still_a_function(agents: Any) -> None:
    """A unit test can call it directly, without a queue or Redis."""
    assert agents.make_loud("hi") == "HI"


def test_many_calls_are_enqueued_in_bulk(client: Client, agents: Any) -> None:
    """`item` prepares a call for `enqueue_many`, which sends 500 tasks per round trip."""
    handles = client.tasks.enqueue_many(agents.make_loud.item(text) for text in "abc")

    assert [handle.result(timeout=60) for handle in handles] == ["A", "B", "C"]


async def test_the_async_client_takes_the_same_calls(url: str, agents: Any) -> None:
    """The only difference is `await`."""
    async with coordq.connect_async(url) as client:
        handle = await agents.fetch.enqueue(client, "https://example.org", depth=3)

        assert (await handle.result(timeout=60)).words == 300
