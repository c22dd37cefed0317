"""Tests that dependencies of handlers are opened before a run and closed after it."""

# ruff: noqa: ARG001, B008 - handlers need not use what they take; Depends stands in defaults

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any

from coordq.work.handlers.agent import Agent
from coordq.work.handlers.injection import Depends
from coordq.work.tasks.control_exceptions import Snooze
from coordq.work.worker.child.running.executor import Executor
from tests.claims import agent_of, claim_of, end_of, error_of, executed, outcome_of
from tests.raising import raises_code


class Strange:
    """A type that JSON cannot represent."""


def journal(scope: Any = "task") -> tuple[Any, list[str]]:
    log: list[str] = []

    async def session() -> AsyncIterator[str]:
        log.append("open")
        try:
            yield "session"
        except BaseException as error:
            log.append(type(error).__name__)
            raise
        finally:
            log.append("close")

    return Depends(session, scope=scope), log


def test_dependencies_of_a_task_close_after_success_failure_and_timeout() -> None:
    """They also see the exception."""
    dependency, log = journal()

    async def fine(it: Any = dependency) -> Any:
        return it

    async def broken(it: Any = dependency) -> None:
        raise ValueError

    async def waiting(it: Any = dependency) -> None:
        await asyncio.Event().wait()

    assert end_of(fine).body == b'"session"'
    assert end_of(broken).kind == "retry"
    assert end_of(waiting, timeout_ms=20).kind == "retry"
    assert log == [
        "open",
        "close",
        "open",
        "ValueError",
        "close",
        "open",
        "CancelledError",
        "close",
    ]


def test_sync_handlers_get_dependencies_as_well() -> None:
    """These are opened before the thread starts."""
    dependency, log = journal()

    def fine(it: Any = dependency) -> Any:
        return it

    assert end_of(fine).body == b'"session"'
    assert log == ["open", "close"]


def test_dependencies_of_a_worker_close_when_the_worker_ends() -> None:
    """Connections and files must not be left open."""
    dependency, log = journal("worker")

    async def use(it: Any = dependency) -> None:
        log.append("use")

    agent, task = agent_of(use)

    async def steps(executor: Executor) -> None:
        await asyncio.gather(*(executor.run(claim_of(task)) for _ in range(3)))

    executed(agent, steps)
    assert log == ["open", "use", "use", "use", "close"]


def test_error_while_closing_a_dependency_fails_the_task() -> None:
    """For example a commit that fails: the task must not count as done."""

    def session() -> Iterator[None]:
        yield
        raise OSError("the disk is full")

    async def save(it: Any = Depends(session)) -> str:
        return "saved"

    end = end_of(save)

    assert end.kind == "retry"
    assert (error_of(end)["type"], error_of(end)["reason"]) == ("OSError", "dependency")


def test_dependency_cannot_hide_the_exception_of_a_handler() -> None:
    """A `with` block may swallow exceptions; a dependency may not."""

    def lenient() -> Iterator[None]:
        try:
            yield
        except ValueError:
            return

    async def broken(it: Any = Depends(lenient)) -> None:
        raise ValueError("no")

    assert error_of(end_of(broken))["message"] == "no"


def test_dependency_that_cannot_be_opened_fails_the_run() -> None:
    """The reason tells a broken database from broken code."""

    async def database() -> None:
        raise ConnectionError("down")

    async def use(it: Any = Depends(database)) -> None: ...

    end = end_of(use)

    assert (end.kind, error_of(end)["reason"]) == ("retry", "dependency")


def test_dependency_may_raise_control_exceptions() -> None:
    """A rate limiter can be a dependency."""

    async def limiter() -> None:
        raise Snooze(4)

    async def use(it: Any = Depends(limiter)) -> None: ...

    assert (end_of(use).kind, end_of(use).delay_ms) == ("snooze", 4000)


def test_dependencies_of_an_agent_open_around_every_task() -> None:
    """They are not passed to the handlers."""
    dependency, log = journal()
    agent = Agent("a", dependencies=[dependency])

    @agent.task
    async def plain() -> None:
        log.append("run")

    outcome_of(agent, claim_of(plain))
    assert log == ["open", "run", "close"]


def test_unsupported_type_hint_is_refused_when_the_worker_starts() -> None:
    """Later it would fail each task."""

    def handler(strange: Strange) -> None: ...

    agent, _ = agent_of(handler)

    async def steps(executor: Executor) -> None: ...

    with raises_code("invalid-agent", match="'strange'"):
        executed(agent, steps)
