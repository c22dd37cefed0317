"""Approvals: they are given once, and the task continues."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.base.ids import new_id
from coordq.errors import Conflict, InvalidInput, PayloadTooLarge, TaskNotFound, UnrecognizedData
from coordq.work.tasks.calls.approvals_and_signals import resolve_approval
from coordq.work.tasks.calls.claim import Claim
from tests.work.replay.waits.wait_helpers import (
    resolve,
    suspend,
    suspended_task,
    wait,
    wait_result,
)
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def waiting_node(shard: ShardClient, waits: str = "a", **options: Any) -> str:
    """A flow node without a handler, as a flow makes it."""
    task_id = new_id()
    spec = "".join(f" {letter}={value}" for letter, value in options.items())
    record = f"p2 0 0 0 {shard.now_ms()} - - -\ndefault coordq.approval w={waits}{spec}\n{{}}"
    shard.execute("SET", shard.key(f"t:{task_id}"), record)
    shard.execute("HINCRBY", shard.key("queue:default"), "suspended", 1)
    shard.execute("ZADD", shard.key("waiting"), shard.now_ms(), task_id)
    if waits.startswith("s:"):
        shard.execute("ZADD", shard.key(f"signal-waiters:{waits[2:]}"), 1, task_id)
    return task_id


def test_a_rejection_raises_in_the_handler(shard: ShardClient) -> None:
    """The handler runs again, and its wait raises."""
    held = suspended_task(shard, wait("approval"))

    resolve(shard, held.id, approved=False, note="not on a Friday")

    assert shard.state(held.id) == "ready"
    assert wait_result(shard, held.id) == {
        "error": "rejected",
        "by": "ann",
        "note": "not on a Friday",
    }
    assert shard.event_kinds(held.id)[-2:] == ["rejected", "resumed"]


def test_an_approved_node_succeeds_with_the_value(shard: ShardClient) -> None:
    """Its log and the event name the person."""
    task_id = waiting_node(shard)

    resolve(shard, task_id, value={"ticket": 7}, note="go")

    task = shard.task(task_id)
    assert (task.state.value, task.result) == ("succeeded", {"ticket": 7})
    assert shard.execute("LRANGE", shard.key(f"log:{task_id}"), 0, -1) == [b"approved by ann: go"]
    (said,) = [one for one in shard.events() if one.kind == "approved"]
    assert (said.subject, said.detail) == (task_id, "ann: go")


def test_a_rejected_node_fails(shard: ShardClient) -> None:
    """Its error names the person and the reason, for readers and for its fallback."""
    task_id = waiting_node(shard)

    resolve(shard, task_id, approved=False, note="no")

    task = shard.task(task_id)
    assert (task.state.value, task.reason) == ("failed", "rejected")
    assert task.error is not None
    assert (task.error["by"], task.error["note"]) == ("ann", "no")
    assert task.error["message"] == "ann rejected it: no"


def test_an_approval_is_given_once(shard: ShardClient) -> None:
    """A second one is refused, and changes nothing."""
    held = suspended_task(shard, wait("approval"))
    resolve(shard, held.id)

    with pytest.raises(Conflict, match="does not wait for an approval: it was approved by"):
        resolve(shard, held.id, approved=False)
    assert wait_result(shard, held.id)["value"] is None


def test_an_approval_belongs_to_the_key_that_was_seen(shard: ShardClient) -> None:
    """A handler may ask twice; the answer to the first question must not answer the second."""
    held = suspended_task(shard, wait("approval", "first"))
    resolve(shard, held.id, key="first")
    again = shard.claim_only(served=("waiter",))
    suspend(shard, again, wait("approval", "second"))

    with pytest.raises(Conflict, match="waits for the approval 'second' now, not for 'first'"):
        resolve(shard, held.id, key="first")

    assert shard.state(held.id) == "suspended"


@pytest.mark.parametrize("kind", ["signal", "time"])
def test_a_task_that_waits_for_no_approval_is_a_conflict(shard: ShardClient, kind: str) -> None:
    """Whether it waits for something else or not at all."""
    held = suspended_task(shard, wait(kind, name="go"), timeout_ms=9_000)

    for task_id in (held.id, waiting_node(shard, "s:go"), shard.enqueue()):
        with pytest.raises(Conflict, match="does not wait for an approval"):
            resolve(shard, task_id)


def test_an_unknown_task_is_not_found(shard: ShardClient) -> None:
    """A record that coordq did not write is an error of its own."""
    shard.audit_at_end = False
    shard.execute("SET", shard.key(f"t:{'0' * 22}"), "scribble")

    with pytest.raises(TaskNotFound):
        resolve(shard, new_id())
    with pytest.raises(UnrecognizedData):
        resolve(shard, "0" * 22)


@pytest.mark.parametrize(
    ("how", "error"),
    [
        ({"by": 7}, InvalidInput),
        ({"by": "x" * 101}, InvalidInput),
        ({"note": "x" * 1001}, InvalidInput),
        ({"note": None}, InvalidInput),
        ({"key": "x" * 201}, InvalidInput),
        ({"note": "\ud800"}, InvalidInput),
        ({"value": float("nan")}, InvalidInput),
        ({"value": b"bytes"}, InvalidInput),
        ({"value": {1: 2}}, InvalidInput),
        ({"value": "x" * 65_536}, PayloadTooLarge),
    ],
)
def test_an_invalid_approval_is_refused(how: dict[str, Any], error: type[Exception]) -> None:
    """Nothing is sent."""
    with pytest.raises(error):
        resolve_approval(new_id(), approved=True, **({"by": "ann"} | how))


def test_an_invalid_id_is_refused() -> None:
    """Nothing is sent."""
    with pytest.raises(TaskNotFound, match="is not a task id"):
        resolve_approval("7", approved=True, by="ann")


def test_text_of_people_cannot_break_the_record(shard: ShardClient) -> None:
    """It may contain quotes, newlines and the separators of records."""
    said = 'a "quote",\n\tand a \\ | line \x07'
    held: Claim = suspended_task(shard, wait("approval", 'k"\n'))

    resolve(shard, held.id, note=said, value={"text": said})

    found = wait_result(shard, held.id, 'k"\n')
    assert (found["note"], found["value"]) == ('a "quote", and a \\ | line \x07', {"text": said})
    assert "\n" not in next(one.detail for one in shard.events() if one.kind == "approved")
