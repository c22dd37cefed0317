"""A handler gets its arguments as it has declared them, whatever its decorators look like."""

from __future__ import annotations

import functools
import inspect
import json
from collections.abc import Callable
from typing import Any

import pytest

from coordq import Agent, Batch
from coordq.errors import InvalidArguments
from coordq.work.handlers.catalog_entry import describe_handler
from tests.claims import agent_of, claim_of, end_of, outcome_of
from tests.raising import raises_code

Function = Callable[..., Any]


def polite(fn: Function) -> Function:
    @functools.wraps(fn)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return fn(*args, **kwargs)

    return wrapper


def with_options(fn: Function) -> Function:
    """Its closure has a class, the wrapper itself, a helper, and a module with `__wrapped__`."""
    kind = dict
    holder: Any = type(json)("holder")
    functools.update_wrapper(holder, fn)

    def helper() -> None: ...

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        kind(own=wrapper, helper=helper, holder=holder)
        return fn(*args, **kwargs)

    return wrapper


def renaming(fn: Function) -> Function:
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return fn(*args, **kwargs)

    wrapper.__name__ = "renamed"
    return wrapper


def double(n: int) -> int:
    return 2 * n


def schemas_of(fn: Function, **options: Any) -> Any:
    _, _, schemas = describe_handler(agent_of(fn, **options)[1].handler)
    return json.loads(schemas)


@pytest.mark.parametrize(("decorator", "name"), [(with_options, "double"), (renaming, "renamed")])
def test_a_task_has_a_name_although_its_decorator_does_not_use_wraps(
    decorator: Function, name: str
) -> None:
    """It is that of the wrapped function, unless the decorator has chosen one."""
    agent, task = agent_of(decorator(double))

    assert task.name == name
    assert outcome_of(agent, claim_of(task, n=2)).body == b"4"


def test_a_decorator_may_publish_a_signature_of_its_own() -> None:
    """So it hides a parameter that it fills in."""

    def query(session: str, n: int) -> str:
        return session * n

    @functools.wraps(query)
    def with_session(*args: Any, **kwargs: Any) -> str:
        return query("s", *args, **kwargs)

    vars(with_session)["__signature__"] = inspect.signature(functools.partial(query, "s"))

    assert end_of(with_session, n=2).body == b'"ss"'


def test_positional_only_parameters_are_passed_by_position() -> None:
    """Arguments travel by name, also those with a default."""

    def subtract(a: int, b: int = 1, /) -> int:
        return a - b

    assert end_of(subtract, a=5, b=2).body == b"3"


@pytest.mark.parametrize("check_hints", [True, False])
def test_kwargs_without_a_hint_take_any_argument(*, check_hints: bool) -> None:
    """That includes one that a flow fills in later."""

    def collect(**fields):  # type: ignore[no-untyped-def]
        return fields

    agent, task = agent_of(collect, check_hints=check_hints)

    assert outcome_of(agent, claim_of(task, a=[1])).body == b'{"a":[1]}'
    assert task.flow_item({"a": 1}, deferred=["later"])[1] == {"a": 1}


def test_a_decorated_batch_needs_all_its_arguments_without_checked_hints() -> None:
    """Its lists would have different lengths."""

    def total(n: list[int]) -> None: ...

    _, task = agent_of(polite(total), batch=Batch(), check_hints=False)

    assert task.item(n="any")[1] == {"n": "any"}
    with pytest.raises(InvalidArguments):
        task.item()


@pytest.mark.parametrize(
    ("takes", "returns", "signature"),
    [
        (Any, list, "embed(text)"),
        (list, list[ValueError | KeyError], "embed(text)"),
        (list[str], list[int] | tuple[str], "embed(text: str)"),
        (list[str], list[list[int] | OSError] | None, "embed(text: str) -> list[int]"),
        (list[dict[str, None]], list[int], "embed(text: dict[str, None]) -> int"),
    ],
    ids=str,
)
def test_the_catalog_describes_one_task_of_a_batch(
    takes: Any, returns: Any, signature: str
) -> None:
    """A caller sends one entry and gets one result. What is unclear has no type."""

    def embed(text: Any) -> Any: ...

    embed.__annotations__ = {"text": takes, "return": returns}

    assert schemas_of(embed, batch=Batch())["signature"] == signature


def test_the_catalog_shows_no_type_for_untyped_args() -> None:
    """It reads like the source."""

    def total(*numbers: Any) -> None: ...

    assert schemas_of(total)["signature"] == "total(*numbers) -> None"


class Form(dict[str, str]):
    """Like Django's `request.POST`, it shows only the last value of a key."""

    def getlist(self, key: str) -> list[str]:
        return self[key].split()


def test_a_form_is_refused_if_it_would_lose_values() -> None:
    """A form with one value for each key is an ordinary mapping."""

    def submit(fields: dict[str, str]) -> None: ...

    _, task = agent_of(submit)

    assert task.item(Form(size="m"))[1] == {"fields": {"size": "m"}}
    with pytest.raises(InvalidArguments, match="several values"):
        task.item(Form(size="m l"))


@pytest.mark.parametrize(
    ("arguments", "is_advised"),
    [({"timeout": 1, "queue": "a"}, True), ({"timeout": "soon"}, False), ({}, False)],
)
def test_options_are_advised_only_for_an_argument_that_is_no_parameter(
    arguments: dict[str, Any], *, is_advised: bool
) -> None:
    """A task may have a parameter with the name of an option."""

    def fetch(timeout: int) -> None: ...

    with pytest.raises(InvalidArguments) as refusal:
        agent_of(fetch)[1].item(**arguments)
    assert ("For the option" in str(refusal.value)) is is_advised


def test_a_listener_with_only_kwargs_gets_the_fields_of_the_message() -> None:
    """A listener without any parameter gets nothing."""
    agent = Agent("a")

    @agent.on("orders")
    def hear(**fields: int) -> None: ...

    assert agent.listeners["@a.hear"].bind_json(b'{"n": 1}') == {"n": 1}


@pytest.mark.parametrize(
    ("options", "patterns", "problem"),
    [({"fanout": True}, None, "need a pattern"), ({}, [7], "listener 'double'")],
)
def test_a_listener_that_cannot_subscribe_is_refused(
    options: dict[str, Any], patterns: Any, problem: str
) -> None:
    """The error comes when it is defined, and not in a worker."""
    with raises_code("invalid-agent", match=problem):
        Agent("a").on(patterns, **options)(double)
