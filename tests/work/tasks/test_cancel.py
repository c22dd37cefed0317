"""tasks/cancel_task: a task does not run, or stops."""

from __future__ import annotations

import json

import pytest

from coordq.base.ids import new_id
from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.work.tasks.model import TaskState
from tests.work.shard_client import ShardClient


@pytest.mark.parametrize("delay", [0, 60])
def test_a_waiting_task_is_cancelled_at_once(shard: ShardClient, delay: int) -> None:
    """Whether it is ready or scheduled."""
    task_id = shard.enqueue(delay=delay)

    done = shard.cancel(task_id, "changed my mind")

    assert (done.state, done.requested) == (TaskState.CANCELLED, False)
    assert (shard.task(task_id).error or {})["message"] == "changed my mind"
    assert shard.queue().cancelled == 1
    assert shard.claim(10).claims == ()


def test_a_running_task_is_asked_to_stop(shard: ShardClient) -> None:
    """The main process of its worker gets a message at once."""
    task_id = shard.enqueue()
    claim = shard.claim_only()

    done = shard.cancel(task_id, "changed my mind")

    assert (done.state, done.requested, done.worker) == (TaskState.RUNNING, True, "w1/1")
    assert shard.task(task_id).cancel_requested
    message = json.loads(shard.execute("LPOP", shard.key("inbox:w1")))
    assert message == {"do": "cancel", "member": claim.key, "reason": "changed my mind"}


def test_two_requests_are_one_event(shard: ShardClient) -> None:
    """The worker may be told twice."""
    task_id = shard.enqueue()
    shard.claim_only()
    shard.cancel(task_id)
    shard.cancel(task_id)

    assert shard.event_kinds(task_id).count("cancelling") == 1


@pytest.mark.parametrize("kind", ["succeeded", "failed", "cancelled"])
def test_an_ended_task_stays_as_it_ended(shard: ShardClient, kind: str) -> None:
    """The reply names its state."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), kind)
    before = shard.dump()

    assert shard.cancel(task_id).state.value == kind
    # A failed task only gets a mark, which withdraws the questions that it may have left open.
    mark = {f"{shard.root}spawned:{task_id}"} if kind == "failed" else set()
    assert {key: value for key, value in shard.dump().items() if key not in mark} == before


def test_an_unknown_task_is_not_found(shard: ShardClient) -> None:
    """The error is TaskNotFound."""
    with pytest.raises(TaskNotFound):
        shard.cancel(new_id())


@pytest.mark.parametrize("command", [("SET", "junk"), ("RPUSH", "junk")])
def test_an_unrecognized_record_is_an_error_and_stays(
    shard: ShardClient, command: tuple[str, str]
) -> None:
    """Data of other programs is never changed."""
    shard.audit_at_end = False
    task_id = new_id()
    shard.execute(command[0], shard.key(f"t:{task_id}"), command[1])
    before = shard.dump()

    with pytest.raises(UnrecognizedData):
        shard.cancel(task_id)

    assert shard.dump() == before


def test_a_task_that_finishes_first_has_succeeded(shard: ShardClient) -> None:
    """The request came too late, and the result counts."""
    task_id = shard.enqueue()
    claim = shard.claim_only()
    shard.cancel(task_id)

    assert shard.finish_one(claim) == "ok"
    assert shard.state(task_id) == "succeeded"


def test_clients_that_wait_are_notified(shard: ShardClient) -> None:
    """A cancelled task has ended."""
    task_id = shard.enqueue(reply_to="me")
    shard.cancel(task_id)

    assert shard.execute("LPOP", shard.key("reply-list:me")).startswith(task_id.encode() + b"\nc2 ")


def test_a_reason_with_several_lines_stays_one_event(shard: ShardClient) -> None:
    """People write reasons."""
    task_id = shard.enqueue()
    shard.cancel(task_id, "line one\nline two")

    event = shard.events()[-1]
    assert (event.kind, event.subject, event.detail) == ("cancelled", task_id, "line one\nline two")


def test_time_limits_end_with_the_task(shard: ShardClient) -> None:
    """No due entries stay behind."""
    task_id = shard.enqueue(expires=30, total_timeout=60, delay=10)
    shard.cancel(task_id)

    assert shard.execute("ZCARD", shard.key("due")) == 0


def test_large_arguments_expire_with_the_record(shard: ShardClient) -> None:
    """They are stored under another key."""
    task_id = shard.enqueue("job", {"text": "x" * 3000}, result_ttl=100)
    shard.cancel(task_id)

    assert 50 <= shard.execute("TTL", shard.key(f"p:{task_id}")) <= 100
