"""Script calls that read a task's details or subscribe to the completion of tasks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from coordq.base.ids import Id, as_id, describe_wrong_id, is_id, shard_of
from coordq.base.json_fields import parse_object
from coordq.engine.call import Call, as_text, chunks, read_into
from coordq.engine.codes import FLAG, TASKS
from coordq.errors import TaskNotFound
from coordq.work.limits.calls import LimitWait, OrderedPlace, read_limit_wait, read_ordered_place
from coordq.work.tasks.model import Task, read_task, task_not_found, unrecognized_record
from coordq.work.tasks.queues.calls import Queue, read_queue
from coordq.work.tasks.record import StatusField, status_field, status_fields


@dataclass(frozen=True, slots=True)
class TenantPosition:
    """A tenant's position among the tenants that take turns in a queue."""

    weight: float
    total_weight: float
    """The total weight of all tenants competing for a turn, including this tenant."""
    ahead: int
    """The number of tenants ahead of this tenant."""
    tenants: int
    """The number of tenants competing for a turn, including this tenant."""

    @property
    def share(self) -> float:
        """The tenant's share of all turns, from 0 to 1."""
        return self.weight / self.total_weight


@dataclass(frozen=True, slots=True)
class RetentionStatus:
    """Why the record of an ended task is still being kept."""

    holders: int = 0
    """The number of tasks that still need this task's record."""
    first_holder: str = ""
    purged: bool = False
    """Whether the task was purged, and will be deleted as soon as nothing needs it."""
    outcome_only: bool = False
    """Whether the task was purged or has expired, and is kept only for its result or error.

    Such a task cannot run again, because the data that a replay needs, such as its children's
    results, may have been deleted.
    """
    was_awaited: bool = False
    """Whether other tasks or a flow were notified that the task ended."""
    was_used: bool = False
    """Whether a plan or a dependent task has already used the task's outcome."""


@dataclass(frozen=True, slots=True)
class TaskDetails:
    """A task together with the queue, limit and retention state that `explain` needs."""

    task: Task
    queue: Queue
    """The task's queue, with the counts from the task's shard only."""
    expires_in_ms: int | None
    """The time left to start the task before it `expires`, or None if it has no such limit."""
    total_left_ms: int | None
    """The time left until the task's total timeout, or None if it has none."""
    tenant_position: TenantPosition | None = None
    """The tenant's position in the queue. Set only for a ready task with a tenant."""
    limit_wait: LimitWait | None = None
    """The limit that keeps a ready task from starting, if any."""
    permits_kept_ms: int | None = None
    """How much longer a ready task keeps the permits of its last run, or None if it holds none."""
    retention: RetentionStatus = RetentionStatus()
    put_backs: int = 0
    """How many consecutive runs returned the task to its queue without using an attempt.

    A snooze does this, for example, and so does a worker's shutdown during a deploy.
    """
    put_back_reason: str = ""
    """Why the task was last returned to its queue without using an attempt."""
    is_begun: bool = False
    """Whether a worker has started the task, in which case outside agents cannot claim it."""
    place: OrderedPlace | None = None
    """The task's place in line among the tasks that have the same ordered limit and key.

    None if the task has ended or uses no ordered limit.
    """
    cleans_up: bool = False
    """Whether the task is stopping, and runs again only for its clean-up steps."""


def check_task_id(task_id: object) -> str:
    """Validates a task ID or its UUID form, and returns the ID. Raises TaskNotFound if invalid."""
    if isinstance(task_id, str) and is_id(task_id):
        return task_id
    converted = as_id(task_id)
    if isinstance(converted, str) and is_id(converted):
        return converted
    raise TaskNotFound(
        f"{converted!r:.80} is not a task id: {describe_wrong_id(converted)}.", id=converted
    )


def get_task(task_id: Id, *, large_args: bool = True) -> Call[TaskDetails]:
    """Reads everything about one task.

    Running the call may raise TaskNotFound or UnrecognizedData.
    """
    task_id = check_task_id(task_id)

    def read(reply: Any) -> TaskDetails:
        if not reply:
            raise task_not_found(task_id)
        if len(reply) == 1:
            raise unrecognized_record(task_id, reply[0])
        record, args, progress, lease_left, due_in, position, fields, expires, total, *rest = reply
        _now_ms, turn, limit_wait, permits_kept_ms, retention, put_back, place, unread = as_text(
            rest
        )
        reported = parse_object(progress) if progress else None
        task = read_task(
            task_id,
            record,
            args=args,
            progress=reported or None,
            position=None if position in {None, -1} else position,
            lease_left_ms=lease_left,
            due_in_ms=due_in,
            unread_signals=unread,
        )
        if task.held and (due_in or 0) > TASKS.HELD_RETRY_MAX_MS:
            task = replace(task, due_in_ms=None)
        queue = read_queue(task.queue, as_text(fields), -1)
        put_backs, put_back_reason = put_back or (0, "")
        flags = status_field(status_fields(record), StatusField.FLAGS)
        return TaskDetails(
            task,
            queue,
            expires,
            total,
            tenant_position=read_into(TenantPosition)(turn) if turn else None,
            limit_wait=read_limit_wait(limit_wait),
            permits_kept_ms=permits_kept_ms,
            retention=_retention_status(retention),
            put_backs=put_backs,
            put_back_reason=put_back_reason,
            is_begun=FLAG.BEGUN_BY_WORKER in flags,
            place=read_ordered_place(place),
            cleans_up=FLAG.CLEANS_UP in flags,
        )

    return Call("tasks/get_task", shard_of(task_id), (task_id, int(large_args)), read, raw=True)


def _retention_status(reply: Any) -> RetentionStatus:
    flags, holders, first = reply or ("", 0, "")
    return RetentionStatus(
        holders,
        first,
        purged=FLAG.PURGED in flags,
        outcome_only=FLAG.RELEASED_NEEDS in flags,
        was_awaited=FLAG.END_PROPAGATED in flags,
        was_used=FLAG.OUTCOME_USED in flags,
    )


def notify_on_completion(ids: Sequence[str], reply_to: str = "") -> Call[list[Task | None]]:
    """Reads the tasks that have ended, returning None for each unfinished task.

    The reply may be cut short to limit its size, but has at least one entry. Running the call may
    raise TaskNotFound.

    Args:
        ids: Up to 200 ids of one shard.
        reply_to: The reply list to notify when each unfinished task ends; see `read_completion`.
    """

    def read(reply: Any) -> list[Task | None]:
        return list(map(_read_if_ended, ids, reply, strict=False))

    return Call("tasks/notify_on_completion", shard_of(ids[0]), (reply_to, *ids), read, raw=True)


def _read_if_ended(task_id: str, record: bytes | int | None) -> Task | None:
    if record is None:
        raise task_not_found(task_id)
    if isinstance(record, int):
        raise TaskNotFound(
            f"Task {task_id} belongs to a flow that has not started: Redis has lost writes, or the "
            "call that submits it has not finished. Unless that call still runs, run the flow "
            "again.",
            id=task_id,
        )
    return read_task(task_id, record) if record else None


def read_completion(entry: bytes) -> tuple[str, Task]:
    """Reads an entry of a reply list: the id of a task that ended, and the task."""
    task_id, _, record = entry.partition(b"\n")
    return task_id.decode(), read_task(task_id.decode(), record)


def by_shard(ids: Sequence[str], size: int = 200) -> list[list[str]]:
    """Groups task IDs by shard, in batches of at most `size` for one script call each."""
    groups: dict[int, list[str]] = {}
    for task_id in ids:
        groups.setdefault(shard_of(check_task_id(task_id)), []).append(task_id)
    return [chunk for group in groups.values() for chunk in chunks(group, size)]
