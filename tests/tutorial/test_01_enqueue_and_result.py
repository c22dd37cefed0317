"""Chapter 1. Enqueue a task and get its result.

A task is a name and JSON arguments. An `Agent` is a named set of task handlers, much like a Celery
app, and `coordq worker agents.py` runs the agents of a file.
"""

from __future__ import annotations

import subprocess

import pytest

import coordq
from coordq import Client, TaskState
from coordq.errors import TaskFailed, WaitTimeout
from tests.waiting import wait_until

AGENTS = '''
from coordq import Agent

agent = Agent("greeter")


@agent.task
async def greet(name: str) -> str:
    """Async handlers run on the worker's event loop."""
    return f"Hello, {name}!"


@agent.task
def add(a: int, b: int) -> int:
    """Sync handlers run in threads, so they may block."""
    return a + b


@agent.task(max_attempts=1)
async def divide(a: int, b: int) -> float:
    return a / b
'''
pytestmark = pytest.mark.usefixtures("worker")


def test_enqueue_a_task_and_wait_for_its_result(client: Client) -> None:
    """The producer needs the task's name, not its code. Arguments and results are JSON."""
    handle = client.tasks.enqueue("greet", {"name": "Ada"})

    assert handle.result(timeout=60) == "Hello, Ada!"


def test_run_enqueues_and_waits_in_one_call(client: Client) -> None:
    """`run` works like a remote function call that survives a crash of the worker."""
    assert client.tasks.run("add", {"a": 2, "b": 3}, wait_timeout=60) == 5


def test_a_result_is_kept_for_a_while(client: Client) -> None:
    """Any client can read it by the task's id until `result_ttl` is over, 10 minutes by default."""
    task_id = client.tasks.enqueue("add", {"a": 1, "b": 1}).id

    assert client.tasks.result(task_id, timeout=60) == 2
    assert client.tasks.result(task_id) == 2


def test_the_result_of_a_failed_task_raises(client: Client) -> None:
    """`TaskFailed` has the type and message of the handler's exception, and a reason."""
    handle = client.tasks.enqueue("divide", {"a": 1, "b": 0})

    with pytest.raises(TaskFailed, match="division by zero") as caught:
        handle.result(timeout=60)
    assert caught.value.error["type"] == "ZeroDivisionError"


def test_arguments_are_checked_before_the_handler_runs(client: Client) -> None:
    """A task whose arguments do not match the handler's type hints fails without a retry."""
    handle = client.tasks.enqueue("add", {"a": 2, "b": "three"})

    with pytest.raises(TaskFailed, match="b") as caught:
        handle.result(timeout=60)
    assert caught.value.reason == "invalid-arguments"


def test_waiting_for_a_result_can_time_out(client: Client) -> None:
    """The timeout ends only the wait. The task is not affected."""
    handle = client.tasks.enqueue("greet", {"name": "Grace"}, delay=3600)

    with pytest.raises(WaitTimeout):
        handle.result(timeout=0.05)
    assert handle.get().state is TaskState.SCHEDULED


def test_task_ids_sort_by_creation_time(client: Client) -> None:
    """An id has 22 characters. With an id from `new_id`, enqueueing twice creates one task."""
    task_id = coordq.new_id()
    first = client.tasks.enqueue("add", {"a": 1, "b": 2}, id=task_id)
    again = client.tasks.enqueue("add", {"a": 1, "b": 2}, id=task_id)

    assert first.id == again.id == task_id
    assert coordq.new_id() > task_id


def test_workers_are_listed_with_their_agents(
    client: Client, worker: subprocess.Popen[str]
) -> None:
    """`client.workers.list()` returns the live workers, with their task names and their load."""
    wait_until(lambda: client.workers.list()[0].info["agents"])
    (one,) = client.workers.list()
    (agent,) = one.info["agents"]

    assert one.info["pid"] == worker.pid
    assert (agent["name"], sorted(agent["tasks"])) == ("greeter", ["add", "divide", "greet"])
