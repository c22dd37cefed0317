"""Cancel, retry, dead letters, queue settings, purges and claims by id."""

from __future__ import annotations

import pytest

import coordq
from coordq import Client, TaskState
from coordq.errors import Conflict, InvalidOption
from tests.raising import raises_code
from tests.work.manual_worker import claim_task, claim_tasks, fail, succeed


def make_dead_letters(client: Client, amount: int = 1, queue: str = "default") -> list[str]:
    """Creates `amount` dead letters and returns their ids."""
    ids = []
    for _ in range(amount):
        ids.append(client.tasks.enqueue("job", queue=queue).id)
        fail(client, claim_task(client, queue=queue))
    return ids


def test_a_ready_task_is_cancelled_at_once(client: Client) -> None:
    """Nobody will run it any more, and its record says why."""
    handle = client.tasks.enqueue("job")
    answer = handle.cancel("obsolete")

    assert (answer.state, answer.requested) == (TaskState.CANCELLED, False)
    assert claim_tasks(client) == []
    assert (handle.describe().error or {})["message"] == "obsolete"


def test_a_running_task_is_asked_to_stop(client: Client) -> None:
    """The task runs until its worker acts on the request."""
    handle = client.tasks.enqueue("job")
    claim_task(client)
    answer = handle.cancel()

    assert (answer.requested, answer.worker) == (True, "manual/0")
    assert handle.describe().cancel_requested


def test_an_ended_task_stays_as_it_is(client: Client) -> None:
    """A cancel that comes too late says so, and changes nothing."""
    handle = client.tasks.enqueue("job")
    succeed(client, claim_task(client), 1)

    assert handle.cancel().state is TaskState.SUCCEEDED
    assert handle.result(timeout=1) == 1


def test_a_dead_letter_can_be_retried(client: Client) -> None:
    """The counts of attempts and crashes start again from zero."""
    (dead,) = make_dead_letters(client)
    task = client.tasks.retry(dead)

    assert (task.state, task.attempt, task.crashes) == (TaskState.READY, 0, 0)
    assert client.dead_letters.list() == []


@pytest.mark.parametrize("state", ["ready", "running", "succeeded"])
def test_retry_is_refused_in_other_states(client: Client, state: str) -> None:
    """Retrying a success would do it twice: that is a new task, not a retry."""
    handle = client.tasks.enqueue("job")
    if state != "ready":
        held = claim_task(client)
        if state == "succeeded":
            succeed(client, held)

    with pytest.raises(Conflict) as caught:
        client.tasks.retry(handle.id)
    assert caught.value.state == state


def test_dead_letters_are_listed_newest_first(client: Client) -> None:
    """An operator usually looks for the latest failure."""
    ids = make_dead_letters(client, 3)

    assert [task.id for task in client.dead_letters.list()] == ids[::-1]
    assert client.dead_letters.list(queue="elsewhere") == []


def test_dead_letters_are_requeued_by_id_and_by_filter(client: Client) -> None:
    """A filter leaves the dead letters of other queues alone."""
    first, *_ = make_dead_letters(client, 3, queue="mail")
    make_dead_letters(client, 2, queue="other")

    assert client.dead_letters.requeue(first) == 1
    assert client.dead_letters.requeue(queue="mail") == 2
    assert {task.queue for task in client.dead_letters.list()} == {"other"}


def test_requeue_skips_a_task_that_is_not_a_dead_letter(client: Client) -> None:
    """The task is neither counted nor changed."""
    handle = client.tasks.enqueue("job")

    assert client.dead_letters.requeue(handle.id) == 0
    assert handle.describe().version == 1


def test_dead_letters_are_purged_by_age(client: Client) -> None:
    """`older_than` keeps recent dead letters for inspection."""
    make_dead_letters(client, 2)

    assert client.dead_letters.purge(older_than=3600) == 0
    assert client.dead_letters.purge(everything=True) == 2
    assert client.stats().dead_letters == 0


def test_setting_one_limit_keeps_the_other_settings(client: Client) -> None:
    """None means "unchanged", and 0 means "no limit"."""
    client.queues.set("mail", max_backlog=10, max_bytes=1_000)
    client.queues.pause("mail")
    queue = client.queues.set("mail", max_bytes=0)

    assert (queue.max_backlog, queue.max_bytes, queue.paused) == (10, 0, True)


def test_resume_at_above_max_backlog_is_refused(client: Client) -> None:
    """Producers would be woken while the queue is still full."""
    with pytest.raises(InvalidOption, match="above max_backlog"):
        client.queues.set("mail", max_backlog=10, resume_at=20)


def test_a_purge_cancels_the_backlog(client: Client) -> None:
    """Ready and scheduled tasks go, running ones stay; other queues are not touched."""
    client.tasks.enqueue_many([("job", {})] * 700, queue="mail")
    client.tasks.enqueue("job", queue="mail", delay=60)
    running = claim_task(client, queue="mail")
    other = client.tasks.enqueue("job")

    assert client.queues.purge("mail") == 700
    assert client.queues.get("mail").backlog == 0
    assert client.tasks.get(running.id).state is TaskState.RUNNING
    assert other.describe().state is TaskState.READY


def test_purging_an_unknown_queue_is_an_error(client: Client) -> None:
    """Zero purged would hide a typing mistake."""
    with raises_code("queue-not-found"):
        client.queues.purge("mial")


def test_claiming_a_changed_task_is_a_conflict(client: Client) -> None:
    """The second claimant gets the task's current state and version."""
    seen = client.tasks.enqueue("job").describe()
    client.tasks.claim(seen.id, expected_version=seen.version, me="first")

    with pytest.raises(Conflict) as caught:
        client.tasks.claim(seen.id, expected_version=seen.version, me="second")
    assert (caught.value.state, caught.value.version) == ("running", 2)


async def test_the_async_client_has_the_same_operations(client: Client, url: str) -> None:
    """Each method is called once."""
    (dead,) = make_dead_letters(client)
    async with coordq.connect_async(url) as aclient:
        tasks, queues = aclient.tasks, aclient.queues
        assert [task.id for task in await aclient.dead_letters.list()] == [dead]
        assert await aclient.dead_letters.requeue(dead) == 1
        assert (await queues.pause("default")).paused
        assert not (await queues.resume("default")).paused
        seen = await tasks.get(dead)
        held = await tasks.claim(dead, expected_version=seen.version, me="w/0")
        assert (await tasks.cancel(held.id)).requested
        assert await queues.purge("default") == 0
        assert [queue.name for queue in await queues.list()] == ["default"]
        assert await aclient.workers.list() == []


def test_draining_an_unknown_worker_is_an_error(client: Client) -> None:
    """The command would otherwise be lost silently."""
    with raises_code("worker-not-found", match="alive: none"):
        client.workers.drain("unknown-worker")
