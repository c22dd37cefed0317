"""Habits from Celery get an error or a note that says what to write."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

import coordq
from coordq.errors import TaskFailed
from coordq.testing import FakeContext, InProcessWorker
from tests.fixtures.commands import Shell

agent = coordq.Agent("shop", task_defaults={"check_hints": False, "max_attempts": 1})


@agent.task
def repair(context: coordq.SyncContext, batch: Any = None, size: int = 2) -> list[Any]:  # noqa: ARG001
    return [batch, size]


@agent.task
def start(shape: str) -> Any:
    handle = repair.delay("B7")
    return {"one": handle, "list": [handle], "dict": {"repair": handle}}[shape]


@pytest.mark.parametrize("first", ["B7", None, SimpleNamespace(task_id="of a model")])
def test_a_direct_call_without_a_context_does_not_shift_the_arguments(first: Any) -> None:
    """Celery supplies `self` in such a call."""
    with pytest.raises(TypeError, match=r"repair\(\) needs a context .* caller's ctx"):
        repair(first, 10)


def test_a_direct_call_takes_a_fake_or_a_mock_as_its_context() -> None:
    """The parameter may have any name."""
    fake: Any = FakeContext()

    assert repair(Mock(), "B7") == repair(context=fake, batch="B7") == ["B7", 2]


@pytest.mark.integration
@pytest.mark.parametrize("shape", ["one", "list", "dict"])
def test_a_task_that_returns_a_handle_is_told_to_return_its_id(
    client: coordq.Client, shape: str
) -> None:
    """Celery accepts `return other.delay()`."""
    with InProcessWorker(client, agent), pytest.raises(TaskFailed, match=r"return the `\.id`"):
        client.tasks.run("start", {"shape": shape}, wait_timeout=60)


@pytest.mark.integration
def test_queue_pause_notes_a_queue_that_it_does_not_know(
    client: coordq.Client, shell: Shell
) -> None:
    """A queue can still be paused before its first task."""
    client.tasks.enqueue("send", queue="mail")

    assert "did you mean 'mail'" in shell("queue", "pause", "mial").stderr
    assert shell("queue", "pause", "mail").stderr == ""
    assert client.queues.get("mial").paused
