"""Chapter 6. Queues."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordq import Client
from coordq.errors import QueueFull
from tests.tutorial.conftest import Shell

pytestmark = pytest.mark.integration

AGENTS = """
from pathlib import Path

from coordq import Agent

agent = Agent("writer")


@agent.task(queue="letters")
def write(path: str, text: str) -> None:
    with Path(path).open("a") as file:
        file.write(text)
"""


def test_a_queue_is_created_on_first_use(client: Client) -> None:
    """Queues need no declaration. A task that names no queue goes to `default`."""
    client.tasks.enqueue("write", {"path": "x", "text": "a"}, queue="invoices")

    assert client.queues.get("invoices").ready == 1


def test_urgent_tasks_go_first(client: Client, shell: Shell, tmp_path: Path) -> None:
    """The priorities are critical, high, normal and low. Old tasks move up, so none starves.

    With `--burst` the worker exits when it has nothing left to do.
    """
    path = str(tmp_path / "order")
    for text, priority in [("d", "low"), ("c", "normal"), ("b", "high"), ("a", "critical")]:
        client.tasks.enqueue(
            "write", {"path": path, "text": text}, queue="letters", priority=priority
        )
    shell("worker", "agents.py", "--burst", "--concurrency", "1")

    assert Path(path).read_text() == "abcd"


def test_a_worker_serves_the_selected_queues(client: Client, shell: Shell, tmp_path: Path) -> None:
    """By default it serves the queues of its tasks.

    `--queues` selects some, with optional weights.
    """
    path = str(tmp_path / "letter")
    letter = client.tasks.enqueue("write", {"path": path, "text": "a"}, queue="letters")
    memo = client.tasks.enqueue("write", {"path": path, "text": "b"}, queue="memos")
    shell("worker", "agents.py", "--burst", "--queues", "memos:3,drafts")

    assert (memo.get().state, letter.get().state) == ("succeeded", "ready")


def test_a_queue_can_be_paused(client: Client, shell: Shell, tmp_path: Path) -> None:
    """Running tasks finish and producers can still enqueue, but no new task starts."""
    client.queues.pause("letters")
    handle = client.tasks.enqueue(
        "write", {"path": str(tmp_path / "x"), "text": "a"}, queue="letters"
    )
    shell("worker", "agents.py", "--burst")
    assert handle.get().state == "ready"

    client.queues.resume("letters")
    shell("worker", "agents.py", "--burst")
    assert handle.get().state == "succeeded"


def test_a_queue_can_be_bounded(client: Client) -> None:
    """At `max_backlog`, `enqueue` waits by default. With `on_full="reject"` it raises."""
    client.queues.set("small", max_backlog=2)
    for _ in range(2):
        client.tasks.enqueue("write", {"path": "x", "text": "a"}, queue="small")

    with pytest.raises(QueueFull) as caught:
        client.tasks.enqueue("write", {"path": "x", "text": "a"}, queue="small", on_full="reject")
    assert (caught.value.depth, caught.value.max_backlog) == (2, 2)


def test_a_queue_can_be_purged(client: Client) -> None:
    """`purge` cancels the waiting tasks. Running tasks are not affected."""
    client.tasks.enqueue_many([("write", {"path": "x", "text": "a"})] * 10, queue="junk")

    assert client.queues.purge("junk") == 10
    assert client.queues.get("junk").ready == 0
