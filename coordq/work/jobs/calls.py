"""The script calls of jobs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from coordq.base.ids import shard_of
from coordq.engine.call import Call, as_dict, as_text
from coordq.errors import UnrecognizedData
from coordq.work.jobs.cost import CostGroup, read_groups
from coordq.work.tasks.options.spec import TaskSpec, read_spec

HEADS_MAX: Final = 100
BILLS_PAGE: Final = 10
"""The most bills that one call reads."""


class BillParts(NamedTuple):
    """What one shard has of some bills."""

    parts: list[CostGroup]
    complete_since_ms: int


def cancel_job(job_id: str, reason: str) -> Call[bool]:
    """Marks a job as cancelled, and cancels its first tasks. Timers and outboxes do the rest."""
    return Call("jobs/cancel", shard_of(job_id), (job_id, reason[:200]), bool)


def get_bills(shard: int, names: Sequence[str]) -> Call[BillParts]:
    """Reads one shard's parts of up to `BILLS_PAGE` bills."""

    def read(reply: list[Any]) -> BillParts:
        since_ms, bills = reply
        return BillParts([part for one in bills for part in read_groups(as_dict(one))], since_ms)

    return Call("jobs/get_bills", shard, tuple(names), read)


class JobActivity(NamedTuple):
    """What one shard knows of a job. See lua/bus/get_job_activity.lua for the fields."""

    is_busy: int
    last: int
    deleted_ms: int
    state: str
    flow: str


def get_activity(shard: int, job_id: str) -> Call[JobActivity]:
    """Reads whether a job still has tasks or messages to handle on a shard."""
    return Call("bus/get_job_activity", shard, (job_id,), JobActivity._make)


def expire_logs(shard: int) -> Call[bool]:
    """Deletes a page of the logs that jobs no longer need. Returns whether there may be more."""
    return Call("jobs/expire_logs", shard, (), bool)


def delete_bill(shard: int, name: str) -> Call[bool]:
    """Deletes one shard's part of a bill."""
    return Call("jobs/delete_bill", shard, (name,), bool)


class TaskHead(NamedTuple):
    """The start of a task's record."""

    id: str
    state: str
    spec: TaskSpec
    subject: str
    """For a task that calls on_end hooks, the ID of the task that has ended. Otherwise ""."""


def read_heads(shard: int, ids: Sequence[str]) -> Call[list[TaskHead]]:
    """Reads up to HEADS_MAX tasks, leaving out those that are erased, missing or damaged."""

    def read(rows: list[list[bytes]]) -> list[TaskHead]:
        heads = []
        for task_id, state, spec, subject in rows:
            with suppress(ValueError, UnrecognizedData):
                head = TaskHead(as_text(task_id), as_text(state), read_spec(spec), as_text(subject))
                heads.append(head)
        return heads

    return Call("jobs/read_heads", shard, tuple(ids), read, raw=True)


def read_stream(shard: int, key: str, start: str) -> Call[list[Any]]:
    """Reads a page of a stream whose key is named without the root."""
    return Call("jobs/read_stream", shard, (key, start), list)


def erase_tasks(action: str, ids: Sequence[str]) -> Call[int]:
    """Cancels or deletes tasks of one shard. The call returns how many it has handled."""
    return Call("jobs/erase_tasks", shard_of(ids[0]), (action, *ids), int)


def remove_from_history(shard: int, page: str, ids: Iterable[str]) -> Call[bool]:
    """Removes tasks from one page of the history."""
    return Call("history/remove", shard, (page, *ids), bool)
