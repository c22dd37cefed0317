"""Dependencies are opened once, and closed in the right order, whatever happens."""

# ruff: noqa: B008 - a dependency is declared by a call in a default

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Annotated, Any
from unittest.mock import ANY

import pytest

from coordq.errors import InvalidArguments
from coordq.work.handlers.context import Context
from coordq.work.handlers.injection import INJECTED, DependencyContainer, Depends
from coordq.work.handlers.signature import Signature
from tests.raising import raises_code


def sign(fn: Callable[..., Any], **names: Any) -> Signature:
    return Signature(fn, task="task", names=names)


async def dependencies_of(
    resources: DependencyContainer, fn: Callable[..., Any], ctx: Any = None
) -> dict[str, Any]:
    """The dependencies of one run of `fn`; those of the task are closed again."""
    async with AsyncExitStack() as stack:
        return await resources.open_all(sign(fn).dependency_graph, ctx, stack)


def provided(fn: Callable[..., Any], ctx: Any = None) -> dict[str, Any]:
    async def run() -> dict[str, Any]:
        resources = DependencyContainer(asyncio.to_thread)
        given = await dependencies_of(resources, fn, ctx)
        await resources.close()
        return given

    return asyncio.run(run())


class Manager:
    """A context manager class."""

    def __enter__(self) -> str:
        return "entered"

    def __exit__(self, *_: object) -> None: ...


class AsyncManager:
    """An async context manager class."""

    async def __aenter__(self) -> str:
        return "entered"

    async def __aexit__(self, *_: object) -> None: ...


def function() -> str:
    return "function"


async def coroutine() -> str:
    return "coroutine"


def deferred() -> Awaitable[str]:
    return coroutine()


def generator() -> Iterator[str]:
    yield "generator"


async def async_generator() -> AsyncIterator[str]:
    yield "async generator"


@contextmanager
def managed() -> Iterator[str]:
    yield "managed"


@asynccontextmanager
async def async_managed() -> AsyncIterator[str]:
    yield "async managed"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("provider", "value"),
    [
        (function, "function"),
        (coroutine, "coroutine"),
        (generator, "generator"),
        (async_generator, "async generator"),
        (managed, "managed"),
        (async_managed, "async managed"),
        (Manager, "entered"),
        (AsyncManager, "entered"),
        (partial(int, "7"), 7),
        (deferred, "coroutine"),
        (threading.Event, ANY),
    ],
    ids=lambda value: getattr(value, "__name__", "value"),
)
@pytest.mark.parametrize("scope", ["task", "worker"])
def test_providers_may_have_any_usual_form(provider: Any, value: Any, scope: Any) -> None:
    """Users need not adapt their functions and classes."""

    def handler(it: Any = Depends(provider, scope=scope)) -> None: ...

    assert provided(handler) == {"it": value}


def test_annotated_declares_a_dependency_as_a_default_does() -> None:
    """Without a default, the function can be called by hand."""

    def handler(it: Annotated[str, Depends(function)]) -> None: ...

    assert provided(handler) == {"it": "function"}


def test_a_dependency_is_not_an_argument() -> None:
    """It is provided where the task runs, and cannot be sent."""

    def handler(a: int, it: str = Depends(function)) -> None: ...

    signature = sign(handler)

    assert signature.parameters == {"a": int}
    with pytest.raises(ValueError, match="provided by the worker"):
        signature.bind((1,), {"it": "mine"})
    with pytest.raises(ValueError, match="no such parameter"):
        signature.bind_json(b'{"a":1,"it":"mine"}')


def test_dependencies_may_have_dependencies_and_a_context() -> None:
    """What one run needs twice is opened once."""
    opened: list[str] = []

    def settings() -> dict[str, str]:
        opened.append("settings")
        return {"url": "db"}

    def database(config: Any = Depends(settings)) -> str:
        return str(config["url"])

    def session(ctx: Context, db: Any = Depends(database), config: Any = Depends(settings)) -> Any:
        return ctx, db, config

    def handler(it: Any = Depends(session), config: Any = Depends(settings)) -> None: ...

    given = provided(handler, ctx="the context")

    assert given == {"it": ("the context", "db", {"url": "db"}), "config": {"url": "db"}}
    assert opened == ["settings"]


def test_dependencies_of_a_task_are_closed_in_reverse_order() -> None:
    """A session is closed before its connection."""
    log: list[str] = []

    def connection() -> Iterator[str]:
        log.append("open connection")
        yield "connection"
        log.append("close connection")

    async def session(c: Any = Depends(connection)) -> AsyncIterator[str]:
        log.append(f"open session on {c}")
        yield "session"
        log.append("close session")

    def handler(it: Any = Depends(session)) -> None: ...

    provided(handler)

    assert log == [
        "open connection",
        "open session on connection",
        "close session",
        "close connection",
    ]


def test_a_failure_reaches_open_dependencies() -> None:
    """So a transaction can roll back."""
    seen: list[str] = []

    def transaction() -> Iterator[None]:
        try:
            yield
        except ValueError as error:
            seen.append(f"rolled back: {error}")
            raise

    def handler(it: Any = Depends(transaction)) -> None: ...

    async def run() -> None:
        async with AsyncExitStack() as stack:
            await DependencyContainer(asyncio.to_thread).open_all(
                sign(handler).dependency_graph, None, stack
            )
            raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        asyncio.run(run())
    assert seen == ["rolled back: no"]


def test_a_failed_provider_closes_the_others() -> None:
    """Nothing leaks, and the error of the provider is raised."""
    log: list[str] = []

    def first() -> Iterator[None]:
        try:
            yield
        finally:
            log.append("first closed")

    def second(_first: Any = Depends(first)) -> None:
        raise LookupError("second")

    def handler(it: Any = Depends(second)) -> None: ...

    with pytest.raises(LookupError, match="second"):
        provided(handler)
    assert log == ["first closed"]


def test_worker_dependencies_are_opened_once() -> None:
    """A hundred tasks that start together share one pool."""
    opened: list[int] = []
    closed: list[int] = []

    async def pool() -> AsyncIterator[object]:
        opened.append(1)
        await asyncio.sleep(0.01)
        yield object()
        closed.append(1)

    def handler(it: Any = Depends(pool, scope="worker")) -> None: ...

    async def run() -> set[int]:
        resources = DependencyContainer(asyncio.to_thread)
        given = await asyncio.gather(*(dependencies_of(resources, handler) for _ in range(100)))
        assert not closed
        await resources.close()
        return {id(one["it"]) for one in given}

    assert len(asyncio.run(run())) == 1
    assert (opened, closed) == ([1], [1])


def test_worker_dependencies_are_closed_in_reverse_order() -> None:
    """Those that were opened later may use earlier ones."""
    log: list[str] = []

    def pool() -> Iterator[str]:
        yield "pool"
        log.append("pool closed")

    def cache(p: Any = Depends(pool, scope="worker")) -> Iterator[str]:
        yield f"cache on {p}"
        log.append("cache closed")

    def handler(it: Any = Depends(cache, scope="worker")) -> None: ...

    assert provided(handler) == {"it": "cache on pool"}
    assert log == ["cache closed", "pool closed"]


def test_the_first_run_may_be_cancelled_while_it_opens_one() -> None:
    """The others still get the dependency."""

    async def run() -> dict[str, Any]:
        go = asyncio.Event()

        async def pool() -> str:
            await go.wait()
            return "pool"

        def handler(it: Any = Depends(pool, scope="worker")) -> None: ...

        resources = DependencyContainer(asyncio.to_thread)
        first = asyncio.create_task(dependencies_of(resources, handler))
        second = asyncio.create_task(dependencies_of(resources, handler))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait([first])
        go.set()
        given = await second
        await resources.close()
        return given

    assert asyncio.run(run()) == {"it": "pool"}


def test_the_next_task_tries_to_open_it_again() -> None:
    """A database that was down for a moment must not stop the worker for good."""
    answers = [ConnectionError("down"), None]

    async def pool() -> str:
        if error := answers.pop(0):
            raise error
        return "pool"

    def handler(it: Any = Depends(pool, scope="worker")) -> None: ...

    async def run() -> dict[str, Any]:
        resources = DependencyContainer(asyncio.to_thread)
        with pytest.raises(ConnectionError):
            await dependencies_of(resources, handler)
        given = await dependencies_of(resources, handler)
        await resources.close()
        return given

    assert asyncio.run(run()) == {"it": "pool"}


def test_a_failure_to_close_one_does_not_affect_the_others(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """It is logged, and the shutdown continues."""
    log: list[str] = []

    def first() -> Iterator[None]:
        yield
        log.append("first closed")

    def second() -> Iterator[None]:
        yield
        raise OSError("disk")

    def handler(
        a: Any = Depends(first, scope="worker"), b: Any = Depends(second, scope="worker")
    ) -> None: ...

    provided(handler)

    assert log == ["first closed"]
    assert "closing" in caplog.text


def test_a_cancelled_run_still_closes_what_a_thread_opens() -> None:
    """Even though nobody waits for it any more."""
    entered, may_go, left = threading.Event(), threading.Event(), threading.Event()

    def slow() -> Iterator[None]:
        entered.set()
        may_go.wait(10)
        try:
            yield
        finally:
            left.set()

    def handler(it: Any = Depends(slow)) -> None: ...

    async def run() -> None:
        task = asyncio.create_task(dependencies_of(DependencyContainer(asyncio.to_thread), handler))
        await asyncio.to_thread(entered.wait, 10)
        task.cancel()
        await asyncio.sleep(0)
        may_go.set()
        await asyncio.wait([task])

    asyncio.run(run())
    assert left.is_set()


def test_sync_providers_run_in_a_thread_with_the_context_variables() -> None:
    """They may block, and tracing works in them."""
    variable = contextvars.ContextVar("variable", default="")

    def where() -> tuple[bool, str]:
        return threading.current_thread() is threading.main_thread(), variable.get()

    def handler(it: Any = Depends(where)) -> None: ...

    variable.set("seen")
    assert provided(handler) == {"it": (False, "seen")}


def test_a_provider_keeps_its_defaults_and_may_have_hints_that_are_unknown() -> None:
    """Providers are often functions of libraries, which were not written for coordq."""

    def connect(pool: Any = None, size: Any = 3, *_args: Any, **_options: Any) -> Any:
        return pool, size

    connect.__annotations__ = {"pool": "OnlyForTypeCheckers"}

    def task(it: Any = Depends(connect)) -> None: ...

    assert provided(task) == {"it": (None, 3)}


class Repository:
    """A provider that is a class, and has a dependency of its own."""

    def __init__(self, session: Annotated[str, Depends(Manager)]) -> None:
        self.session = session


def test_a_class_gets_the_dependencies_of_its_constructor() -> None:
    """Their hints are looked up in the module of the class."""

    def task(repository: Repository = Depends(Repository)) -> None: ...

    assert provided(task)["repository"].session == "entered"


@pytest.mark.parametrize("hint", ["Annotated[str, Depends(missing)]", "MissingAlias"])
def test_a_hint_that_names_a_provider_must_be_found(hint: str) -> None:
    """Otherwise the provider would silently get its default."""

    def provider(inner: Any = INJECTED) -> None: ...
    def task(it: None = Depends(provider)) -> None: ...

    provider.__annotations__["inner"] = hint

    with raises_code("invalid-agent", match="a type hint cannot be found"):
        sign(task).prepare()


def test_a_flow_cannot_fill_in_a_dependency() -> None:
    """Not even if `**kwargs` would take any other name."""

    def task(it: str = Depends(Manager), **more: int) -> None: ...

    with pytest.raises(InvalidArguments, match="provided by the worker"):
        sign(task).bind((), {}, deferred=["it"])


def test_what_could_not_be_entered_is_not_exited() -> None:
    """As with a `with` block."""
    exits: list[object] = []

    class Broken:
        def __enter__(self) -> None:
            raise ConnectionError

        def __exit__(self, *error: object) -> None:
            exits.append(error)

    def task(it: None = Depends(Broken)) -> None: ...

    with pytest.raises(ConnectionError):
        provided(task)
    assert exits == []


@pytest.mark.parametrize(
    ("error", "seen"),
    [
        (SystemExit, RuntimeError),
        (StopIteration, RuntimeError),
        (asyncio.CancelledError, asyncio.CancelledError),
    ],
)
async def test_a_provider_of_the_worker_that_raises_oddly_fails_only_its_task(
    error: type[BaseException], seen: type[BaseException]
) -> None:
    """These would otherwise stop the event loop, or leave the task waiting."""

    async def provider() -> None:
        raise error

    def task(it: None = Depends(provider, scope="worker")) -> None: ...

    with pytest.raises(seen):
        await dependencies_of(DependencyContainer(asyncio.to_thread), task)


async def test_a_value_of_the_worker_is_opened_once_and_not_after_the_end(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Nobody would close a late one. One that hangs while closing is reported."""
    events: list[str] = []

    async def pool() -> AsyncIterator[None]:
        events.append("opened")
        yield
        events.append("closing")
        await asyncio.Event().wait()

    def task(it: None = Depends(pool, scope="worker")) -> None: ...

    resources = DependencyContainer(asyncio.to_thread)
    for _ in range(2):
        await dependencies_of(resources, task)
    await resources.close(timeout_s=0.001)

    with pytest.raises(RuntimeError, match="the worker is closing"):
        await dependencies_of(resources, task)
    assert events == ["opened", "closing"]
    assert "it stays open" in caplog.text
