"""Chapter 15. Testing your application."""

from __future__ import annotations

import pytest

import coordq
from coordq import Agent
from coordq.errors import InvalidArguments

agent = Agent("shop")


@agent.task(queue="mail", max_attempts=5)
def confirm(order: int, *, loud: bool = False) -> str:
    """A task of an application."""
    text = f"order {order} is confirmed"
    return text.upper() if loud else text


def test_a_handler_is_tested_as_a_function() -> None:
    """A direct call needs neither a worker nor Redis."""
    assert confirm(7, loud=True) == "ORDER 7 IS CONFIRMED"


def test_enqueued_tasks_are_checked_on_a_fake_redis() -> None:
    """`fake://` is an in-memory Redis that runs coordq's real Lua scripts, for unit tests only."""
    pytest.importorskip("fakeredis", reason="pip install 'coordq[fake]'")
    with coordq.connect("fake://shop") as client:
        confirm.enqueue(client, 7, loud=True)
        (task,) = client.tasks.list(queue="mail")

    assert (task.name, task.args, task.max_attempts) == ("confirm", {"order": 7, "loud": True}, 5)


def test_a_wrong_call_fails_in_the_test() -> None:
    """Arguments are checked at enqueue, so the test finds the mistake without a worker."""
    pytest.importorskip("fakeredis", reason="pip install 'coordq[fake]'")
    with coordq.connect("fake://wrong") as client, pytest.raises(InvalidArguments):
        confirm.enqueue(client, "seven")  # type: ignore[call-overload]
