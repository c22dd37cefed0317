"""A worker rejects or warns of declarations that do not do what they seem to."""

from __future__ import annotations

import functools
from typing import Any

import pytest

from coordq import Agent, Batch, Client
from coordq.errors import InvalidInput
from coordq.testing import run_burst
from coordq.work.worker.child.startup.declaration_checks import (
    check_declarations,
    warn_of_ineffective_declarations,
)


def logged(fn: Any) -> Any:
    @functools.wraps(fn)
    def wrapper(*args: Any) -> Any:
        return fn(*args)

    return wrapper


wrong_task, wrong_listener, cached, right = map(Agent, ("task", "listener", "cached", "right"))


@logged
@wrong_task.task
def above() -> None: ...


@logged
@wrong_listener.on("orders.paid")
def above_listener() -> None: ...


@functools.cache
@cached.task
def above_as_object() -> None: ...


@right.task
@right.on("orders.paid")
@logged
def below() -> None: ...


def registered_later() -> None: ...


right.task(registered_later)
right.task(above.__wrapped__.handler.fn)  # The decorator is not meant for this agent's task.


@right.task(batch=Batch(size=10))
def batched(n: list[int]) -> None: ...


@pytest.mark.parametrize("agent", [wrong_task, wrong_listener, cached], ids=lambda one: one.name)
def test_a_decorator_that_would_be_skipped_stops_the_worker(client: Client, agent: Agent) -> None:
    """The handler would run without its transaction, or without its check of permissions."""
    with pytest.raises(InvalidInput, match="Move it below @agent"):
        run_burst(client, agent)


def test_decorators_below_are_accepted() -> None:
    check_declarations([right])


@pytest.mark.parametrize(("concurrency", "warned"), [(10, []), (9, ["batched"])])
def test_a_batch_that_cannot_fill_is_reported(
    caplog: pytest.LogCaptureFixture, concurrency: int, warned: list[str]
) -> None:
    warn_of_ineffective_declarations([right], concurrency=concurrency)

    assert [message.split()[1] for message in caplog.messages] == warned


def listening(name: str, patterns: list[str] | None, **options: Any) -> Agent:
    agent = Agent(name)

    @agent.on(patterns, **options)
    def handle() -> None: ...

    return agent


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (["orders.paid"], ["orders.paid"]),
        (["orders.*"], ["orders.paid"]),
        (["**"], ["*.paid", "orders.**"]),
        (["orders", "orders.*.**"], ["orders.**"]),
    ],
)
def test_a_listener_that_would_never_be_called_stops_the_worker(
    client: Client, first: list[str], second: list[str]
) -> None:
    agents = listening("mail", first, group="shop"), listening("post", second, group="shop")

    with pytest.raises(InvalidInput, match=r"'@post.handle' would never.*Leave out group="):
        run_burst(client, *agents)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (["orders.paid"], ["orders.*"]),
        (["orders.*"], ["orders.**"]),
        (["orders.*"], ["orders.paid", "refunds.paid"]),
    ],
)
def test_listeners_of_a_group_may_divide_its_topics(first: list[str], second: list[str]) -> None:
    check_declarations([listening("a", first, group="shop"), listening("b", second, group="shop")])


def test_two_agents_of_one_name_cannot_read_the_same_mail() -> None:
    with pytest.raises(InvalidInput, match="another kind="):
        check_declarations([listening("shop", None), listening("shop", None)])
