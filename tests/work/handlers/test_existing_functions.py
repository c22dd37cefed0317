"""Functions that were not written for coordq: `*args`, decorators, and hints of all kinds."""

from __future__ import annotations

import asyncio
import functools
import importlib
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID

import pytest

from coordq import INJECTED, Agent, Batch, Client, Context, Depends, Flow, connect
from coordq.errors import InvalidArguments
from coordq.testing import InProcessWorker
from tests.raising import raises_code

ORDER = UUID(int=7)
DAY = date(2031, 4, 15)


def call(task: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Sends a call through JSON, and calls the handler as a worker does."""
    _, arguments, _ = task.item(*args, **kwargs)
    return task.handler.call(**task.handler.bind_json(json.dumps(arguments).encode()))


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    with connect(redis_url, namespace=namespace) as made:
        yield made


# *args


def test_the_values_of_star_args_are_checked_and_restored() -> None:
    """The parameters before them may have defaults, or be positional-only."""

    @Agent("a").task
    def plan(name: str, /, size: int = 1, *days: date, note: str = "") -> Any:
        return name, size, days, note

    assert call(plan, "x") == ("x", 1, (), "")
    assert call(plan, "x", 2, DAY, DAY, note="n") == ("x", 2, (DAY, DAY), "n")
    assert plan.handler.call(name="x", days=[DAY]) == ("x", 1, (DAY,), "")
    with pytest.raises(InvalidArguments, match=r"'days\.1'"):
        call(plan, "x", 2, DAY, "soon")


def test_a_keyword_with_the_name_of_star_args_is_refused() -> None:
    """Python would put it into **kwargs, but it would arrive in *args."""

    @Agent("a").task
    def anything(*args: Any, **kwargs: Any) -> Any:
        return args, kwargs

    assert call(anything, 1, [2], kwargs=3) == ((1, [2]), {"kwargs": 3})
    with pytest.raises(InvalidArguments, match="give its values by position"):
        anything.item(args=[1])


def test_a_batch_cannot_have_star_args() -> None:
    """Its parameters are lists with an entry for each task."""

    def save(*rows: int) -> None: ...

    with raises_code("invalid-agent", match="each with a name"):
        Agent("a").task(batch=Batch())(save)


def test_star_args_are_a_list_by_name_in_flows_and_in_the_catalog(client: Client) -> None:
    """A dependency before them does not take one of their values."""
    agent = Agent("a")

    @agent.task
    async def total(
        ctx: Context, start: Annotated[int, Depends(lambda: 100)] = INJECTED, *amounts: int
    ) -> int:
        if len(amounts) > 2:
            await ctx.continue_as_new({"amounts": [sum(amounts)]})
        return start + sum(amounts)

    flow = Flow("f")
    parts = [flow.task(total, {"amounts": [1]}), flow.task(total)]
    flow.returns(flow.task(total, {"amounts": parts}))

    with InProcessWorker(client, agent):
        assert total.enqueue(client, 1, 2, 3).result(30) == 106
        assert client.tasks.enqueue("total", {"amounts": [1, 2]}).result(30) == 103
        assert client.flows.run(flow).result(30) == 301
        definition = client.catalog.get("total")

    assert definition.signature == "total(*amounts: int) -> int"
    assert definition.arguments_schema["required"] == []
    assert definition.arguments_schema["properties"] == {
        "amounts": {"type": "array", "items": {"type": "integer"}}
    }


# Decorators


def with_wraps(fn: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(fn)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        assert args, "as a lock on its first argument would need"
        return fn(*args, **kwargs)

    return wrapper


def without_wraps(fn: Callable[..., Any]) -> Callable[..., Any]:
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return fn(*args, **kwargs)

    return wrapper


def without_keywords(fn: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(fn)(lambda *args: fn(*args))  # noqa: PLW0108 - it hides the keywords


def in_own_loop(fn: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(fn)(lambda *args, **kwargs: asyncio.run(fn(*args, **kwargs)))


class Counted:
    """A decorator that is a class."""

    def __init__(self, fn: Callable[..., Any]) -> None:
        functools.update_wrapper(self, fn)
        self.function = fn

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.function(*args, **kwargs)


def due(day: date, grace: int = 0) -> int:
    return day.day + grace


@pytest.mark.parametrize(
    "decorators",
    [
        [with_wraps],
        [without_wraps],
        [without_keywords],
        [functools.lru_cache],
        [Counted],
        [without_wraps, with_wraps],
        [functools.lru_cache, without_wraps, without_wraps],
    ],
    ids=lambda decorators: "-".join(one.__name__ for one in decorators),
)
def test_a_decorated_function_keeps_its_name_and_its_hints(decorators: list[Any]) -> None:
    """Not the name "wrapper", nor the module of the decorator."""
    decorated = functools.reduce(lambda fn, decorator: decorator(fn), decorators, due)

    task = Agent("a", qualified_names=True).task(decorated)

    assert task.name == f"{__name__}.due"
    assert task.item(DAY)[1] == {"day": "2031-04-15"}
    assert call(task, DAY, grace=2) == 17


def test_a_wrapper_that_names_its_parameters_decides_what_is_sent() -> None:
    """It is what the worker calls."""

    @functools.wraps(due)
    def wrapper(number: int) -> int:
        return due(date(2031, 4, number))

    assert call(Agent("a").task(wrapper), number=3) == 3


def test_a_wrapper_around_several_functions_needs_a_name() -> None:
    """Nothing says which of them is the task."""

    def locked(fn: Callable[..., Any], key: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return key(*args), fn(*args, **kwargs)

        return wrapper

    def double(number: int) -> int:
        return 2 * number

    def negate(number: int) -> int:
        return -number

    with raises_code("invalid-agent", match=r"functools\.wraps, or give the task a name"):
        Agent("a").task(locked(double, negate))
    assert call(Agent("a").task(name="double")(locked(double, negate)), 4) == (-4, 8)


def test_a_decorator_may_add_and_take_arguments_if_hints_are_not_checked() -> None:
    """The signature behind it is then not the one that callers use."""

    def save(session: str, row: int) -> Any:
        return session, row

    @functools.wraps(save)
    def wrapper(*args: Any, database: str = "main", **kwargs: Any) -> Any:
        return save(database, *args, **kwargs)

    task = Agent("a").task(check_hints=False)(wrapper)

    assert call(task, 5) == ("main", 5)
    assert call(task, row=5, database="archive") == ("archive", 5)


def test_a_sync_wrapper_may_return_or_run_the_coroutine(client: Client) -> None:
    """One that runs it needs a thread. A function with a context needs an async one."""
    agent = Agent("a")

    async def double(number: int) -> int:
        return 2 * number

    @agent.task
    @without_wraps
    async def in_steps(ctx: Context, number: int) -> int:
        return await ctx.step("double", double, number)

    returned = agent.task(name="returned")(with_wraps(double))
    run = agent.task(name="run")(in_own_loop(double))
    tasks: list[Any] = [in_steps, returned, run]

    with InProcessWorker(client, agent):
        assert [task.enqueue(client, 4).result(30) for task in tasks] == [8, 8, 8]


# Hints that cannot be resolved at once

BOOKS = """
from circle import jobs
import datetime
Days = list[datetime.date]
"""
JOBS = """
from __future__ import annotations
import typing
import coordq
from circle import books

if typing.TYPE_CHECKING:
    from uuid import UUID, no_such_name
    from _typeshed import StrPath
    from .books import Days
    Orders = list[UUID]

agent = coordq.Agent("a")

@agent.task
def circular(days: books.Days): return days

@agent.task
def for_checkers(days: Days, orders: Orders): return days, orders

@agent.task
def only_in_stubs(path: StrPath): return path

@agent.task(check_hints=False)
def unchecked(path: StrPath, order: UUID) -> StrPath: return path, order

@agent.task
def injected(path: StrPath = coordq.Depends(str)): ...
"""


@pytest.fixture
def jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A module that was imported in the middle of the one that its hints name."""
    (tmp_path / "circle").mkdir()
    (tmp_path / "circle" / "books.py").write_text(BOOKS)
    (tmp_path / "circle" / "jobs.py").write_text(JOBS)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("circle.books").jobs
    for name in ("circle", "circle.books", "circle.jobs"):
        del sys.modules[name]


def test_hints_work_across_circular_imports_and_under_type_checking(jobs: Any) -> None:
    """Ignoring them would give the function a string in place of its UUID."""
    assert call(jobs.circular, [DAY]) == [DAY]
    assert call(jobs.for_checkers, [DAY], [ORDER]) == ([DAY], [ORDER])
    assert not hasattr(jobs, "UUID")


def test_a_hint_that_cannot_be_imported_matters_only_if_it_is_checked(jobs: Any) -> None:
    """The error names the way out."""
    with raises_code("invalid-agent", match=r"'StrPath' exists only for .*check_hints=False"):
        jobs.only_in_stubs.item("a")
    assert call(jobs.unchecked, "a", ORDER) == ("a", ORDER)
    assert jobs.injected.item()[1] == {}


# Hints that are wrong


class Stream:
    """A class that pydantic cannot read."""


@dataclass
class Book:
    """One that it can."""

    title: str


def test_wrong_hints_neither_refuse_nor_change_arguments() -> None:
    """Dependencies are still found in them, and a missing argument is still a mistake."""
    agent = Agent("a", task_defaults={"check_hints": False})

    def wrong(stream: Stream, text: str, number: int, book: Book, day: date, odd: "a b") -> Stream:  # type: ignore[valid-type]  # noqa: F722, PLR0917
        return [stream, text, number, book, day, odd]  # type: ignore[return-value]

    @agent.task
    def injected(stream: Annotated[Stream, Depends(Stream)]) -> None: ...

    task = agent.task(wrong)
    values = ["home", 5, "5", {"title": "x"}, "2031-04-15T00:00:00", None]

    assert call(task, *values) == values
    assert task.handler.load_result(json.loads(task.handler.dump_result(values))) == values
    assert injected.handler.signature.parameters == {}
    with pytest.raises(InvalidArguments, match="it is required"):
        call(task, "home")


def test_an_unusable_hint_names_the_option() -> None:
    """A task may also turn the checks on again."""
    agent = Agent("a", task_defaults={"check_hints": False})

    @agent.task(check_hints=True)
    def populate(stream: Stream) -> None: ...

    with raises_code("invalid-agent", match="check_hints=False"):
        agent.prepare()


def test_unchecked_hints_still_restore_what_is_sent_as_text() -> None:
    """Otherwise the option would break the tasks whose hints are right."""

    @Agent("a").task(check_hints=False)
    def bill(order: UUID | None, *amounts: Decimal, at: datetime) -> Any:
        return order, amounts, at

    noon = datetime(2031, 4, 15, 12, tzinfo=UTC)

    assert call(bill, ORDER, Decimal("1.10"), at=noon) == (ORDER, (Decimal("1.10"),), noon)
    assert repr(call(bill, "latest", 5, at=0)) == "('latest', (5,), 0)"
    with pytest.raises(InvalidArguments, match="name date in the hint of a parameter 'order'"):
        call(bill, DAY, at=noon)


# Values without a hint


@pytest.mark.parametrize("value", [ORDER, DAY, Decimal(1)], ids=lambda value: type(value).__name__)
def test_a_value_that_needs_a_hint_says_which(value: Any) -> None:
    """It would arrive as a string."""

    @Agent("a").task
    def anything(values: Any) -> None: ...

    with pytest.raises(InvalidArguments, match=f"name {type(value).__name__} in the hint"):
        anything.item([value])


@pytest.mark.integration
def test_lazy_texts_of_django_are_sent_as_text(client: Client) -> None:
    """They are equal to their text, and the worker does not know the caller's language."""
    functional = pytest.importorskip("django.utils.functional")
    hello = functional.lazy(lambda: "Hello", str)()

    @Agent("a").task
    def simple(subject: str, context: Any) -> Any:
        return subject, context

    @Agent("a").task
    def typed(subject: str, day: date) -> Any:
        return subject, day

    assert call(simple, hello, {"lines": [hello]}) == ("Hello", {"lines": ["Hello"]})
    assert call(typed, hello, DAY) == ("Hello", DAY)
    assert client.tasks.enqueue("simple", {"subject": hello}).describe().args == {
        "subject": "Hello"
    }
    with pytest.raises(InvalidArguments):
        call(simple, "Hello", functional.lazy(lambda: [1], list)())
