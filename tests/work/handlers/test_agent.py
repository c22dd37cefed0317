"""Defining agents and their tasks, and enqueueing these."""

# ruff: noqa: ARG001 - handlers need not use what they take

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest

from coordq import Client, connect, connect_async
from coordq.errors import InvalidArguments, InvalidOption, UnrecognizedData
from coordq.testing import FakeContext
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.tasks.options.backoff import Backoff
from tests.raising import raises_code

pytestmark = pytest.mark.integration


@dataclass
class Page:
    """A result."""

    url: str
    at: datetime


agent = Agent("crawler", role="reader", capabilities={"http"}, persona="You read pages.")


@agent.task(max_attempts=5, timeout=30, queue="pages")
async def fetch(ctx: Context, url: str, depth: int = 1) -> Page:
    """Fetch one page."""
    return Page(url, datetime(2026, 1, depth, tzinfo=UTC))


@agent.task
def add(a: int, b: int = 2) -> int:
    """Add."""
    return a + b


@pytest.fixture
def client(namespace: str) -> Iterator[Client]:
    """A client of a server inside this process."""
    with connect("fake://", namespace=namespace) as made:
        yield made


def test_an_agent_knows_its_tasks_by_name() -> None:
    """Workers look them up by name."""
    assert list(agent.handlers) == ["fetch", "add"]
    assert agent.handlers["fetch"].is_async
    assert not agent.handlers["add"].is_async
    assert (agent.role, agent.capabilities) == ("reader", frozenset({"http"}))


def test_a_task_keeps_its_name_and_docstring() -> None:
    """Help and tracebacks refer to the function."""
    assert fetch.__name__ == "fetch"
    assert fetch.__doc__ == "Fetch one page."
    assert repr(fetch) == "<task fetch of agent crawler>"


def test_a_task_can_be_given_another_name() -> None:
    """Two modules may both have a function `run`."""
    other = Agent("b")

    @other.task(name="pages:run")
    def run() -> None: ...

    assert list(other.handlers) == ["pages:run"]


def test_a_task_can_still_be_called() -> None:
    """Tests call the plain function."""
    assert add(1) == 3
    assert asyncio.run(fetch(FakeContext(), "u")) == Page("u", datetime(2026, 1, 1, tzinfo=UTC))


def test_enqueue_sends_arguments_by_name_with_the_task_s_options(client: Client) -> None:
    """The options in the definition travel with the task."""
    task = fetch.enqueue(client, "u", depth=2).describe()

    assert (task.name, task.queue, task.args) == ("fetch", "pages", {"url": "u", "depth": 2})
    assert (task.spec.max_attempts, task.spec.timeout_ms) == (5, 30_000)


def test_options_change_one_call_and_not_the_task(client: Client) -> None:
    """`options` returns a copy."""
    urgent = fetch.options(priority="critical", max_attempts=1)

    assert urgent.enqueue(client, "u").describe().spec.priority == "critical"
    assert urgent.options(max_attempts=2).enqueue(client, "u").describe().spec.max_attempts == 2
    assert fetch.enqueue(client, "u").describe().spec.priority == "normal"


def test_enqueue_with_an_async_client_is_awaited() -> None:
    """The task and its names stay the same."""

    async def run() -> tuple[str, Any]:
        async with connect_async("fake://") as aclient:
            handle = await add.enqueue(aclient, 1)
            return handle.id, await handle.describe()

    task_id, task = asyncio.run(run())

    assert task.id == task_id
    assert task.args == {"a": 1}


def test_many_calls_go_in_one_batch(client: Client) -> None:
    """`enqueue_many` takes the result of `item`."""
    handles = client.tasks.enqueue_many([add.item(n) for n in range(3)])

    assert [handle.describe().args for handle in handles] == [{"a": 0}, {"a": 1}, {"a": 2}]


def test_a_result_has_the_annotated_type() -> None:
    """A typed handle returns objects, not plain JSON."""
    stored = {"url": "u", "at": "2026-01-02T00:00:00Z"}

    assert fetch.handler.load_result(stored) == Page("u", datetime(2026, 1, 2, tzinfo=UTC))
    with pytest.raises(UnrecognizedData):
        fetch.handler.load_result({"url": "u"})


@pytest.mark.parametrize("wrong", ["http://x", None, 7, object()])
def test_a_missing_client_is_named_in_the_error(wrong: Any) -> None:
    """The most common mistake is fetch.enqueue("https://…")."""
    with pytest.raises(InvalidArguments, match=r"must be a client from coordq.connect"):
        add.enqueue(wrong, 1)


def test_bad_arguments_are_refused_before_anything_is_sent(client: Client, namespace: str) -> None:
    """Both clients give the same message."""

    async def run() -> None:
        async with connect_async("fake://", namespace=namespace) as aclient:
            await add.enqueue(aclient, "x")  # type: ignore[call-overload]

    with pytest.raises(InvalidArguments, match="'a'"):
        add.enqueue(client, "x")  # type: ignore[call-overload]
    with pytest.raises(InvalidArguments, match="'a'"):
        asyncio.run(run())
    assert client.tasks.list() == []


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"priorty": "high"}, InvalidOption),
        ({"priority": "urgent"}, InvalidOption),
        ({"delay": -1}, "invalid-time"),
        ({"delay": float("nan")}, "invalid-time"),
        ({"timeout": "soon"}, "invalid-time"),
        ({"max_attempts": 0}, InvalidOption),
    ],
)
def test_bad_options_are_refused_where_they_are_given(
    changes: dict[str, Any], error: str | type[Exception]
) -> None:
    """The call may be in another file."""
    with raises_code(error):
        add.options(**changes)


def test_a_wrapped_function_is_a_task_of_its_real_signature() -> None:
    """Many decorators use functools.wraps."""

    def twice(fn: Callable[..., int]) -> Callable[..., int]:
        @functools.wraps(fn)
        def call(*args: Any, **kwargs: Any) -> int:
            return 2 * fn(*args, **kwargs)

        return call

    fresh = Agent("a")

    @fresh.task
    @twice
    def number(a: int) -> int:
        return a

    assert number.handler.signature.parameters == {"a": int}
    assert number(2) == 4


def test_retry_on_and_no_retry_on_decide_about_another_attempt() -> None:
    """It is useless to try a 404 again."""
    fresh = Agent("a")

    @fresh.task(retry_on=(OSError,), no_retry_on=FileNotFoundError)
    def read() -> None: ...

    may = read.handler.may_retry
    assert (may(ConnectionError()), may(FileNotFoundError()), may(ValueError())) == (
        True,
        False,
        False,
    )


def test_a_backoff_travels_with_the_task(client: Client) -> None:
    """The worker that has to wait may not have the code."""
    fresh = Agent("a")

    @fresh.task(backoff=Backoff.fixed(7))
    def run() -> None: ...

    assert run.enqueue(client).describe().spec.backoff == Backoff.fixed(7)
