"""Listeners are checked at import; their parameters are fields of a message."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coordq import Agent
from coordq.errors import InvalidArguments
from coordq.work.handlers.listener import find_listener
from tests.raising import raises_code

Make = Callable[[Any], Any]


async def hears(order_id: int, amount: int = 1) -> None: ...


async def reads(body: Any) -> None: ...


def namesake() -> Callable[[], None]:
    """Another function with the name of `hears`."""

    def hears() -> None: ...

    return hears


def arguments_from(fn: Callable[..., Any], body: bytes) -> dict[str, Any]:
    """The arguments that the body of a message gives."""
    agent = Agent("ada")
    agent.on("orders.*")(fn)
    (listener,) = agent.listeners.values()
    return listener.bind_json(body)


def test_a_listener_stays_a_plain_function() -> None:
    """It can be called in tests, and is no task."""
    agent = Agent("ada")

    assert agent.on("orders.*")(hears) is hears
    assert not agent.handlers
    (listener,) = agent.listeners.values()
    assert (listener.name, listener.group) == ("@ada.hears", "ada.hears")


def test_a_listener_has_its_own_name_behind_a_decorator_without_wraps() -> None:
    """Its consumer group would otherwise be named after the wrapper."""

    def decorate(fn: Callable[..., Any]) -> Callable[..., Any]:
        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            return await fn(*args, **kwargs)

        return wrapper

    agent = Agent("ada")
    agent.on("orders.*")(decorate(hears))

    (listener,) = agent.listeners.values()
    assert (listener.name, listener.group) == ("@ada.hears", "ada.hears")


def test_a_listener_with_star_args_is_refused() -> None:
    """It would be called with nothing, since fields without a parameter are ignored."""

    async def takes_all(*fields: Any) -> None: ...

    with raises_code("invalid-agent"):
        Agent("ada").on("orders.*")(takes_all)


def test_the_fields_of_a_body_are_the_parameters() -> None:
    """They are validated like arguments."""
    assert arguments_from(hears, b'{"order_id": "7", "amount": 2}') == {"order_id": 7, "amount": 2}


def test_unknown_fields_are_ignored() -> None:
    """Publishers may add fields for other listeners."""
    assert arguments_from(hears, b'{"order_id": 7, "colour": "red"}') == {"order_id": 7}


def test_a_parameter_named_body_takes_the_whole_body() -> None:
    """A body may be any JSON value."""
    assert arguments_from(reads, b"[1, 2]") == {"body": [1, 2]}
    assert arguments_from(reads, b'{"a": 1}') == {"body": {"a": 1}}


def test_a_function_without_parameters_accepts_any_message() -> None:
    """It only needs to know that one arrived."""

    async def rings() -> None: ...

    assert arguments_from(rings, b'"anything"') == {}


def test_kwargs_take_the_other_fields() -> None:
    """Those that no parameter names."""

    async def takes(order_id: int, **more: Any) -> None: ...

    assert arguments_from(takes, b'{"order_id": 7, "a": 1}') == {"order_id": 7, "a": 1}


@pytest.mark.parametrize("body", [b"[1]", b'"text"', b"7", b"null"])
def test_a_body_without_fields_does_not_fit_parameters(body: bytes) -> None:
    """The error says how to accept any body."""
    with pytest.raises(InvalidArguments, match="a parameter named 'body' takes any"):
        arguments_from(hears, body)


@pytest.mark.parametrize("body", [b'{"order_id": "seven"}', b"{}", b'{"order_id": null}'])
def test_a_field_of_the_wrong_type_is_refused(body: bytes) -> None:
    """Like an argument of a task."""
    with pytest.raises(InvalidArguments):
        arguments_from(hears, body)


def test_a_mailbox_is_read_by_kind() -> None:
    """A listener for one kind is preferred to the one for all others."""
    agent = Agent("ada")
    agent.on(kind="question")(hears)
    agent.on()(reads)
    listeners = agent.listeners.values()

    assert find_listener(listeners, "question") is agent.listeners["@ada.hears"]
    assert find_listener(listeners, "anything") is agent.listeners["@ada.reads"]
    assert {listener.group for listener in listeners} == {"@ada"}


def test_an_unknown_kind_has_no_listener() -> None:
    """The message becomes a dead letter that says so."""
    agent = Agent("ada")
    agent.on(kind="question")(hears)

    assert find_listener(agent.listeners.values(), "message") is None


BAD: dict[str, tuple[Make, str]] = {
    "a topic with a space": (lambda a: a.on("orders created")(hears), "Pattern"),
    "an empty pattern": (lambda a: a.on("")(hears), "Pattern"),
    "a wildcard in the middle": (lambda a: a.on("a.**.b")(hears), "Pattern"),
    "a number": (lambda a: a.on(7)(hears), "neither a pattern such as"),
    "a pattern in bytes": (lambda a: a.on(b"orders")(hears), "neither a pattern such as"),
    "one bad pattern of two": (lambda a: a.on(["a.b", "a..b"])(hears), "Pattern"),
    "a mailbox": (lambda a: a.on("@ada")(hears), r"use @agent.on\(\) for the mailbox"),
    "no brackets": (lambda a: a.on(hears), r"write @agent.on\(\) with parentheses"),
    "no function": (lambda a: a.on("a")(7), "must be a function"),
    "a lambda": (lambda a: a.on("a")(lambda: None), "lambda cannot be a listener"),
    "a generator": (lambda a: a.on("a")(yields), "yields"),
    "a group of a mailbox": (lambda a: a.on(group="g")(hears), "need a pattern"),
    "all copies of a mailbox": (lambda a: a.on(fanout=True)(hears), "need a pattern"),
    "a kind of a topic": (lambda a: a.on("a", kind="x")(hears), "kind= is only for the mailbox"),
    "a kind that is no name": (lambda a: a.on(kind="a b")(hears), "kind name"),
    "a group that is no name": (lambda a: a.on("a", group="a b")(hears), "group name"),
    "fan-out that is no flag": (lambda a: a.on("a", fanout="yes")(hears), "True or False"),
    "no room at all": (lambda a: a.on("a", concurrency=0)(hears), "whole number from 1"),
    "half a message": (lambda a: a.on("a", concurrency=1.5)(hears), "whole number from 1"),
    "no visibility": (lambda a: a.on("a", visibility_timeout=0)(hears), "visibility_timeout="),
    "visibility in words": (
        lambda a: a.on("a", visibility_timeout="long")(hears),
        "visibility_timeout=",
    ),
    "no deliveries": (lambda a: a.on("a", max_deliveries=0)(hears), "max_deliveries"),
    "a negative timeout": (lambda a: a.on("a", timeout=-1)(hears), "timeout"),
    "what is no exception": (lambda a: a.on("a", retry_on="E")(hears), "exception classes"),
    "two of one name": (lambda a: (a.on("a")(namesake()), a.on("b")(hears)), "already"),
    "two for any kind": (lambda a: (a.on()(hears), a.on()(reads)), "of any kind already"),
    "two for one kind": (lambda a: (a.on(kind="k")(hears), a.on(kind="k")(reads)), "'k' already"),
}


async def yields(body: Any) -> Any:
    yield body


@pytest.mark.parametrize("case", BAD)
def test_an_invalid_listener_is_refused(case: str) -> None:
    """At import, not when the first message arrives."""
    make, said = BAD[case]

    with raises_code("invalid-agent", match=said):
        make(Agent("ada"))
