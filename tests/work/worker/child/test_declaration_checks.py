"""A worker warns of declarations that do not do what they seem to."""

from __future__ import annotations

import functools
from typing import Any

import pytest

from coordq import Agent, Batch
from coordq.work.worker.child.startup.declaration_checks import warn_of_ineffective_declarations


def logged(fn: Any) -> Any:
    @functools.wraps(fn)
    def wrapper(*args: Any) -> Any:
        return fn(*args)

    return wrapper


agent = Agent("a")


@logged
@agent.task
def above() -> None: ...


@agent.task
@logged
def below() -> None: ...


def registered_later() -> None: ...


agent.task(registered_later)
twin = Agent("twin")
twin.task(above.__wrapped__.handler.fn)


@agent.task(batch=Batch(size=10))
def batched(n: list[int]) -> None: ...


@pytest.mark.parametrize(("concurrency", "warned"), [(10, ["above"]), (9, ["above", "batched"])])
def test_a_skipped_decorator_and_a_batch_that_cannot_fill_are_reported(
    caplog: pytest.LogCaptureFixture, concurrency: int, warned: list[str]
) -> None:
    """Another agent's task of the same function is not meant by that decorator."""
    warn_of_ineffective_declarations([agent, twin], concurrency=concurrency)

    assert [message.split()[1] for message in caplog.messages] == warned
