"""Chapter 4. Retries and dead letters.

A task that raises is retried. A task that has used up its retries is kept as a dead letter,
which you can inspect and requeue.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from coordq import Client, TaskState
from coordq.errors import TaskFailed
from tests.waiting import wait_until

AGENTS = '''
from pathlib import Path

from coordq import Agent, Backoff, Context, Reject, Retry, Snooze

agent = Agent("retrier")


class PaymentRefused(Exception):
    pass


@agent.task(max_attempts=3, backoff=Backoff.fixed(0.05))
async def flaky(ctx: Context) -> int:
    if ctx.attempt < 3:
        raise ConnectionError("the site is down")
    return ctx.attempt


@agent.task(max_attempts=2, backoff=Backoff.fixed(0.05))
async def always_fails() -> None:
    raise ConnectionError("the site is gone")


@agent.task(no_retry_on=PaymentRefused)
async def charge() -> None:
    raise PaymentRefused("card expired")


@agent.task
async def read(path: str) -> str:
    """A handler raises `Reject`, `Snooze` or `Retry` to decide what happens next."""
    file = Path(path)
    if not file.name.endswith(".txt"):
        raise Reject("only text files")
    if not file.exists():
        raise Snooze(0.1)
    return file.read_text()


@agent.task(max_attempts=2)
async def retry_later(ctx: Context) -> int:
    if ctx.attempt == 1:
        raise Retry(after=0.05, reason="the site asked us to wait")
    return ctx.attempt
'''
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_a_task_that_raises_is_retried(client: Client) -> None:
    """Each exception uses one of `max_attempts`, 9 by default. `backoff` sets the delay."""
    assert client.tasks.run("flaky", wait_timeout=60) == 3


def test_a_task_becomes_a_dead_letter_after_its_last_attempt(client: Client) -> None:
    """A dead letter keeps its arguments and its last error, so you can find the cause."""
    handle = client.tasks.enqueue("always_fails")
    with pytest.raises(TaskFailed):
        handle.result(timeout=60)
    task = handle.get()

    assert (task.state, task.attempt, task.reason) == (TaskState.FAILED, 2, "exception")
    assert handle.id in [dead.id for dead in client.dead_letters.list()]


def test_some_errors_are_not_worth_a_retry(client: Client) -> None:
    """`no_retry_on` lists exceptions that a retry cannot fix. `retry_on` is its opposite."""
    handle = client.tasks.enqueue("charge")

    with pytest.raises(TaskFailed, match="card expired"):
        handle.result(timeout=60)
    assert handle.get().attempt == 1


def test_reject_fails_the_task_without_a_retry(client: Client) -> None:
    """The task becomes a dead letter at once, with the handler's reason."""
    with pytest.raises(TaskFailed, match="only text files") as caught:
        client.tasks.run("read", {"path": "photo.jpg"}, wait_timeout=60)
    assert caught.value.reason.startswith("rejected")


def test_snooze_postpones_the_task(client: Client, tmp_path: Path) -> None:
    """`Snooze` does not use an attempt, so a handler can raise it any number of times."""
    file = tmp_path / "letter.txt"
    handle = client.tasks.enqueue("read", {"path": str(file)})
    wait_until(lambda: "snoozed" in kinds(client, handle.id))
    file.write_text("dear reader")

    assert handle.result(timeout=60) == "dear reader"
    assert handle.get().attempt == 1


def test_retry_sets_the_delay_of_the_next_attempt(client: Client) -> None:
    """`Retry(after=...)` overrides the backoff, for example with a server's Retry-After header."""
    assert client.tasks.run("retry_later", wait_timeout=60) == 2


def test_dead_letters_can_be_requeued(client: Client) -> None:
    """A requeued task has all its attempts again. The command is `queue dead-letter requeue`."""
    handle = client.tasks.enqueue("flaky", max_attempts=1)
    with pytest.raises(TaskFailed):
        handle.result(timeout=60)
    assert client.dead_letters.requeue(handle.id) == 1

    wait_until(lambda: kinds(client, handle.id).count("failed") == 2)


def kinds(client: Client, task_id: str) -> list[str]:
    """Returns the kinds of a task's events, in order."""
    return [event.kind for event in client.events() if event.subject == task_id]
