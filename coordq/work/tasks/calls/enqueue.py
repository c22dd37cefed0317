"""Enqueues tasks: one, or up to 500 in a call."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from coordq.base.handler_state import current_claims
from coordq.base.ids import shard_of
from coordq.engine.call import Argument, Call, as_text
from coordq.engine.codes import ENQUEUED
from coordq.errors import CoordqError, DuplicateTask, InvalidInput, QueueFull
from coordq.work.tasks.options.model import TaskTemplate

BULK_MAX: Final = 500
RETRY_AFTER_S: Final = 1.0
_CREATED: Final = ENQUEUED.CREATED.encode()


class TaskRequest(NamedTuple):
    """A task to be enqueued."""

    id: str
    template: TaskTemplate
    args: bytes
    """The task's arguments as a JSON object, from `payload.dump_args`."""
    reply_to: str = ""
    """The reply list that is notified when the task ends; see `queries`."""


class EnqueueResult(NamedTuple):
    """The result of enqueuing one task."""

    id: str
    """The task's id; when another task held the unique key, that task's id."""
    created: bool = True
    no_room: bool = False
    """Whether the task was not enqueued because its queue is full. The caller may retry later."""
    shed: bool = False
    """Whether the task became a dead letter because its queue was full of more urgent tasks."""
    id_conflict: bool = False
    """Whether the task was rejected because its ID was used with another name or arguments."""
    order_refusal: str = ""
    """The error message if the task was rejected because of an ordered limit (cannot-order)."""
    holder_cancelled: bool = False
    """Whether the task was rejected because a cancelled task still holds its unique key."""
    is_repeat: bool = False
    """Whether nothing was sent, because an earlier run of the calling task has made this call."""


MakeCall = Callable[..., Call[EnqueueResult]]
"""A function with the signature of `enqueue`, which builds the script call for a request."""


def enqueue(request: TaskRequest, *, on_full: str | None = None) -> Call[EnqueueResult]:
    """Enqueues one task.

    With `on_full="reject"`, running the call raises QueueFull if the queue is full.
    """
    template = request.template
    mode = on_full or template.on_full
    args: tuple[Argument, ...] = (
        on_full_argument(mode, template),
        *template.group_args,
        request.reply_to,
        "1",
        request.id,
        request.args,
    )

    def read(reply: Any) -> EnqueueResult:
        # The usual reply is not decoded. Wrappers of this reader may pass text instead.
        if reply[1] == _CREATED:
            return EnqueueResult(request.id)
        return _read_all(reply, [request])[0]

    call = Call(_script(mode), shard_of(request.id), args, read)
    call.raw = True  # A keyword argument would make the constructor much slower.
    return call


def on_full_argument(on_full: str, template: TaskTemplate) -> str:
    """Encodes the script's `on_full` argument. A trailing "!" bypasses read-only mode."""
    return f"{on_full}!" if template.force else on_full


def _script(on_full: str) -> str:
    # The rarely used "shed" mode has its own script, to keep ordinary enqueues fast. Even unused
    # functions slow a script down, because Redis defines them again on every call.
    return "tasks/enqueue_shedding" if on_full.startswith("shed") else "tasks/enqueue"


def enqueue_many(requests: Sequence[TaskRequest], *, on_full: str) -> Call[list[EnqueueResult]]:
    """Enqueues several tasks in one call.

    Args:
        requests: Up to 500 tasks of one shard, with equal `TaskTemplate.force`.
        on_full: With "reject", running the call raises QueueFull unless all tasks fit. With "wait",
            as many as fit are enqueued, and the others are marked `no_room`.
    """
    args: list[Argument] = [on_full_argument(on_full, requests[0].template)]
    # Group consecutive requests that have the same name, options and `reply_to`. Each group sends
    # those values once, followed by its number of tasks.
    template = None
    reply_to = ""
    count = 0
    count_index = 0
    for request in requests:
        if request.template is not template or request.reply_to != reply_to:
            template = request.template
            reply_to = request.reply_to
            args += template.group_args
            count = 0
            count_index = len(args) + 1
            args += (reply_to, 0)
        count += 1
        args[count_index] = count
        args += (request.id, request.args)
    shard = shard_of(requests[0].id)
    read = partial(_read_all, requests=requests)
    return Call(_script(on_full), shard, tuple(args), read, raw=True)


def _read_all(reply: Any, requests: Sequence[TaskRequest]) -> list[EnqueueResult]:
    if reply.count(_CREATED) == len(requests):
        return [EnqueueResult(request.id) for request in requests]
    reply = as_text(reply)
    if reply[0] == "full":
        raise queue_full_error(reply)
    return [_read_one(request, answer) for request, answer in zip(requests, reply[1:], strict=True)]


def describe_backlog(depth: int, max_backlog: int, size: int, max_bytes: int) -> str:
    """Describes how full a queue is, such as "3 of 5 tasks"."""
    limits = [f"{depth} of {max_backlog} tasks"] if max_backlog else []
    limits += [f"{size:,} of {max_bytes:,} bytes"] if max_bytes else []
    return " and ".join(limits)


def queue_full_error(reply: Any) -> QueueFull:
    """Builds a QueueFull error from a "full" reply of tasks/enqueue."""
    name = reply[1]
    depth, max_backlog, size, max_bytes = map(int, reply[2:])
    limit = describe_backlog(depth, max_backlog, size, max_bytes)
    advice = f"Try again in about {RETRY_AFTER_S:g} s, add workers"
    if not depth:
        advice = "What you enqueue does not fit into the empty queue. Enqueue less at once"
    return QueueFull(
        f"Queue {name!r} is full: {limit} are waiting. {advice}, or raise its limit with "
        "`coordq queue set`.",
        queue=name,
        depth=depth,
        max_backlog=max_backlog,
        bytes=size,
        retry_after=RETRY_AFTER_S if depth else None,
    )


def with_task_ids(error: QueueFull, ids: list[str]) -> QueueFull:
    """Returns a copy of the error with the call's task IDs, so the caller can retry safely."""
    return QueueFull(error.message, ids=ids, **error.facts)


def _read_one(request: TaskRequest, reply: str) -> EnqueueResult:
    if reply == ENQUEUED.CREATED:
        return EnqueueResult(request.id)
    if reply == ENQUEUED.NO_ROOM:
        return EnqueueResult(request.id, created=False, no_room=True)
    if reply == ENQUEUED.SHED:
        return EnqueueResult(request.id, shed=True)
    if reply == ENQUEUED.ID_CONFLICT:
        return EnqueueResult(request.id, created=False, id_conflict=True)
    if reply[:1] == ENQUEUED.CANNOT_ORDER:
        return EnqueueResult(request.id, created=False, order_refusal=reply[1:])
    holder_cancelled = reply[:1] == ENQUEUED.HOLDER_CANCELLED
    if reply[:1] != ENQUEUED.DUPLICATE and not holder_cancelled:
        raise CoordqError(
            f"tasks/enqueue answered {reply!r}, which this version does not know.",
            code="script-error",
        )
    return EnqueueResult(reply[1:], created=False, holder_cancelled=holder_cancelled)


def id_conflict_error(task_id: str) -> InvalidInput:
    """Returns the error for an id that belongs to another request."""
    return InvalidInput(
        f"The id {task_id} was already enqueued with another task name or other arguments, so this "
        "task was not enqueued. Repeat the first call unchanged, or use a new id.",
        code="id-conflict",
        id=task_id,
    )


def check_duplicate(request: TaskRequest, result: EnqueueResult) -> None:
    """Raises InvalidInput (id-conflict, cannot-order) or DuplicateTask for a rejected enqueue."""
    if not result.created and (error := refusal_of(request, result)):
        raise error


def refusal_of(request: TaskRequest, result: EnqueueResult) -> CoordqError | None:
    """Returns the error that `check_duplicate` raises, if any."""
    if result.order_refusal:
        return InvalidInput(result.order_refusal, code="cannot-order")
    if result.id_conflict:
        return id_conflict_error(result.id)
    if result.created or result.no_room:
        return None
    name = request.template.spec.name
    if result.holder_cancelled:
        return DuplicateTask(
            f"Task {result.id} was cancelled, but holds this unique key until it has stopped, so "
            f"{name!r} was not enqueued. Wait for it to end, or enqueue with "
            'on_duplicate="keep-last" to start the new task after it.',
            id=result.id,
        )
    if request.template.reject_duplicate:
        return DuplicateTask(
            f"Task {result.id} already holds this unique key for {name!r}. "
            'Wait for it, or enqueue with on_duplicate="return" to get its handle.',
            id=result.id,
        )
    return _refusal_of_own_key(request.template, result.id)


def _refusal_of_own_key(template: TaskTemplate, holder_id: str) -> DuplicateTask | None:
    """Returns an error if a task enqueues another task with the unique key that it holds itself.

    The intent is ambiguous: the new task could run after the current one, or be dropped as a
    duplicate. The error asks the caller to choose with `on_duplicate`.
    """
    if not template.spec.unique:  # Without a unique key, the duplicate was detected by task ID.
        return None
    advice = 'To run the new task after this one, pass on_duplicate="keep-last".'
    # A task that spawns a child with its own unique key always gets the error, because it would
    # become its own child. A plain enqueue gets the error only if the calling task holds the key
    # and has not passed on_duplicate="return".
    if holder_id != template.spec.parent:
        is_caller = any(claim.id == holder_id for claim in current_claims.get())
        if not is_caller or template.may_return_caller:
            return None
        advice += ' To drop the call, pass on_duplicate="return".'
    return DuplicateTask(
        f"Task {holder_id} cannot enqueue {template.spec.name!r} with the unique key that it holds "
        f"itself. {advice}",
        code="own-unique-key",
        id=holder_id,
    )
