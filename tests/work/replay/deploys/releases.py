"""Runs several versions of one task, as the workers of a deploy would."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordq import Agent, Backoff, Client, TaskHandle
from coordq.testing import run_burst
from coordq.work.tasks.model import Task


def release(handler: Callable[..., Any], **options: Any) -> Agent:
    """Returns an agent whose task `job` is this version of the handler."""
    agent = Agent("shop")
    agent.task(name="job", **{"backoff": Backoff.fixed(0), **options})(handler)
    return agent


def run(client: Client, handle: TaskHandle[Any], handler: Callable[..., Any]) -> Task:
    """Starts a new worker with a version of the handler, and returns the task once that is idle."""
    run_burst(client, release(handler))
    return handle.describe()


def begin(client: Client, handler: Callable[..., Any], **options: Any) -> TaskHandle[Any]:
    """Enqueues the task, and runs it until it waits."""
    handle = client.tasks.enqueue("job", **options)
    assert run(client, handle, handler).state == "suspended"
    return handle


def problem_of(task: Task) -> str:
    """Returns why a task is held."""
    assert task.held, (task.state, task.error)
    assert task.error is not None
    return str(task.error["problem"])
