"""A rewind is refused if others have used the task, or if anything has changed since its plan."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest

from coordq import Client
from coordq.base.ids import child_id
from coordq.errors import Conflict, InvalidOption
from coordq.work.journal.calls import append
from coordq.work.journal.model import Entry, WriteLabel
from coordq.work.journal.rewind.calls import rewind_task
from coordq.work.replay.spawn_calls import keep_tasks
from coordq.work.tasks.calls.claim import Claim
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import UNKNOWN_ID, edit_record
from tests.work.tasks.retention.spawn_helpers import running_child, spawn

pytestmark = pytest.mark.integration

STEP = Entry("step", "first#1", "succeeded", attempt=1, number=1)


def after_a_step(shard: ShardClient, *more: Entry, task_id: str = "", **options: Any) -> Claim:
    """A running task that has stored the step "first", and these entries."""
    held = shard.claim_by_id(task_id or shard.enqueue(**options))
    shard.run(append(held.key, WriteLabel(1), [STEP, *more]))
    return held


def ended_task(shard: ShardClient, how: str = "failed") -> str:
    held = after_a_step(shard)
    shard.finish_one(held, how)
    return held.id


def spawn_entry(child: str) -> Entry:
    return Entry(
        "spawn", "child", "succeeded", body=json.dumps({"id": child, "key": "child"}).encode()
    )


def wait_entry(other: str, status: str = "succeeded", **outcome: Any) -> Entry:
    return Entry("wait", "tasks x#1", status, body=json.dumps({"tasks": {other: outcome}}).encode())


@pytest.mark.parametrize(
    ("change", "status"),
    [
        ("nothing", "ok"),
        ("the other task runs", "changed"),
        ("the other task is deleted", "changed"),
        ("the outcome is used", "changed"),
        ("only the outcome is left", "missing"),
        ("the task is deleted", "missing"),
    ],
)
def test_a_rewind_is_refused_after_a_change(shard: ShardClient, change: str, status: str) -> None:
    """A task of another shard cannot be checked there, and a node that is gone is passed over."""
    shard.audit_at_end = False
    task, other = shard.task(ended_task(shard)), shard.enqueue()
    versions = {other: 1, child_id(other, "remote", 1): 1}
    call = rewind_task(task, STEP, versions=versions, dropped_nodes=[UNKNOWN_ID])
    changes: dict[str, Callable[[], object]] = {
        "nothing": lambda: None,
        "the other task runs": lambda: shard.claim_by_id(other),
        "the other task is deleted": lambda: shard.execute("DEL", shard.key(f"t:{other}")),
        "the outcome is used": lambda: edit_record(shard, task.id, b"\n", b"U\n"),
        "only the outcome is left": lambda: edit_record(shard, task.id, b"\n", b"e\n"),
        "the task is deleted": lambda: shard.delete(task.id),
    }

    changes[change]()

    assert shard.run(call).status == status


def test_a_retry_from_a_step_needs_the_version_that_was_seen(
    shard: ShardClient, client: Client
) -> None:
    """Somebody else may have rewound the task since the preview."""
    task_id = ended_task(shard)
    version = client.tasks.preview_retry(task_id, from_step="first").version

    with pytest.raises(Conflict, match="has changed"):
        client.tasks.retry(task_id, from_step="first", expected_version=version - 1)
    with pytest.raises(InvalidOption, match="needs from_step"):
        client.tasks.retry(task_id, expected_version=version)

    assert client.tasks.retry(task_id, from_step="first", expected_version=version).state == "ready"


def test_a_task_of_which_only_the_outcome_is_left_is_refused(
    shard: ShardClient, client: Client
) -> None:
    """Its children may be gone."""
    task_id = ended_task(shard)
    edit_record(shard, task_id, b"\n", b"e\n")

    with pytest.raises(Conflict, match="only its outcome is left"):
        client.tasks.retry(task_id, from_step="first")


def test_a_task_without_steps_says_so(shard: ShardClient, client: Client) -> None:
    """There is no list to choose from."""
    task_id = shard.enqueue()
    shard.cancel(task_id)

    with pytest.raises(InvalidOption, match="It has stored no steps"):
        client.tasks.retry(task_id, from_step="first")


@pytest.mark.parametrize(
    ("wait_status", "is_handled", "other_ends", "refusal"),
    [
        ("", False, "", "task .* is running"),
        ("", False, "release", ""),
        ("failed", False, "failed", ""),
        ("failed", True, "failed", r"step: task \w+ has used its outcome"),
        ("succeeded", False, "failed", r"step: task \w+ has used its outcome"),
    ],
)
def test_a_task_is_rewound_only_if_no_other_has_gone_on_from_it(
    shard: ShardClient,
    client: Client,
    wait_status: str,
    other_ends: str,
    refusal: str,
    *,
    is_handled: bool,
) -> None:
    """One that has only failed with it asks for the outcome again."""
    task_id = ended_task(shard)
    entries = [wait_entry(task_id, wait_status)] if wait_status else []
    if is_handled:
        entries.append(Entry("handled", body=b'{"wait tasks x#1":"failed"}'))
    other = after_a_step(shard, *entries)
    shard.run(keep_tasks(other.key, [task_id]))
    if other_ends:
        shard.finish_one(other, other_ends)

    with pytest.raises(Conflict, match=refusal) if refusal else nullcontext():
        client.tasks.retry(task_id, from_step="first")


@pytest.mark.parametrize("how", ["succeeded", "failed"])
def test_a_success_is_used_by_the_task_that_depends_on_it(
    shard: ShardClient, client: Client, how: str
) -> None:
    """A failure has only cancelled that task."""
    parent = shard.claim_by_id(shard.enqueue())
    first = after_a_step(shard, task_id=spawn(shard, parent, "first"))
    second = spawn(shard, parent, "second", after=(first.id,))
    shard.finish_one(parent, "release")
    shard.finish_one(first, how)

    with pytest.raises(Conflict, match="used its outcome") if how == "succeeded" else nullcontext():
        client.tasks.retry(first.id, from_step="first")

    assert shard.state(second) == ("ready" if how == "succeeded" else "cancelled")


@pytest.mark.parametrize("is_large", [False, True])
def test_a_success_cannot_be_rewound_without_a_large_result_that_it_has_read(
    shard: ShardClient, client: Client, *, is_large: bool
) -> None:
    """Of such a result, the journal has only a digest."""
    wait = wait_entry(UNKNOWN_ID, **({"digest": "abc"} if is_large else {"value": 1}))
    held = after_a_step(shard, wait, Entry("step", "last#1", "succeeded", attempt=1))
    shard.finish_one(held)

    with pytest.raises(Conflict, match="has expired") if is_large else nullcontext():
        client.tasks.retry(held.id, from_step="last")


def test_a_rewind_does_not_cancel_the_holder_of_a_unique_key(
    shard: ShardClient, client: Client
) -> None:
    """The spawn has returned that task, but it is somebody else's."""
    holder = shard.enqueue("child", unique="k")
    held = after_a_step(shard, spawn_entry(holder))
    shard.finish_one(held, "failed")

    client.tasks.retry(held.id, from_step="first")

    assert shard.state(holder) == "ready"


@pytest.mark.parametrize("unique", [None, "k"])
def test_a_dropped_child_that_still_runs_is_in_the_way_only_with_a_unique_key(
    shard: ShardClient, client: Client, monkeypatch: pytest.MonkeyPatch, unique: str | None
) -> None:
    """The new spawn would get that very child."""
    monkeypatch.setattr("coordq.work.journal.rewind._sync.api.STOP_S", 0)
    held = after_a_step(shard)
    child = running_child(shard, held, unique=unique)
    shard.run(append(held.key, WriteLabel(2, 1), [spawn_entry(child.id)]))
    shard.finish_one(held, "failed")

    with pytest.raises(Conflict, match="still runs") if unique else nullcontext():
        client.tasks.retry(held.id, from_step="first")

    assert shard.task(child.id).cancel_requested


def test_a_success_is_not_rewound_after_its_dependents_have_gone(
    shard: ShardClient, client: Client
) -> None:
    """Only a flag in its record still tells that something has waited for it."""
    held = after_a_step(shard)
    dependent = client.tasks.enqueue("next", depends_on=held.id)
    shard.finish_one(held)
    dependent.cancel()
    shard.delete(dependent.id)

    with pytest.raises(Conflict, match="that waited for it has used its outcome"):
        client.tasks.retry(held.id, from_step="first")


def test_a_refused_budget_cancels_no_child(shard: ShardClient, client: Client) -> None:
    """The task has none that could be raised, which is noticed before anything changes."""
    held = after_a_step(shard)
    child = running_child(shard, held)
    shard.run(append(held.key, WriteLabel(2, 1), [spawn_entry(child.id)]))
    shard.finish_one(held, "failed")
    shard.release(child)

    with pytest.raises(InvalidOption, match="no budget to change"):
        client.tasks.retry(held.id, from_step="first", budget=5)

    assert shard.state(child.id) == "ready"
