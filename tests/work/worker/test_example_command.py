"""A worker under development suggests a command that works as it is, if there is one."""

from __future__ import annotations

from collections.abc import Callable
from datetime import date
from typing import Any

import pytest

from coordq import Agent
from coordq.work.worker.example_command import example_command


def report(day: date) -> None: ...
def add(a: int, names: list[str], b: int = 2) -> None: ...
def echo(text: date) -> None: ...


@pytest.mark.parametrize(
    ("functions", "queue", "command"),
    [
        ([report, add], "default", "coordq enqueue add a=1 'names=[]' --wait"),
        ([add, echo], "default", "coordq enqueue echo text=VALUE --wait"),
        ([report], "mail", "coordq enqueue report day=VALUE --queue mail --wait"),
        ([], "default", ""),
    ],
)
def test_the_simplest_task_is_suggested_with_its_required_arguments(
    functions: list[Callable[..., Any]], queue: str, command: str
) -> None:
    """`echo` is preferred, and the queue is one that the worker serves."""
    agent = Agent("a")
    for function in functions:
        agent.task(function)

    assert example_command([agent], [queue]) == command
