"""Cancels a task."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordq.base.ids import shard_of
from coordq.engine.call import Call
from coordq.work.tasks.model import BY_LETTER, TaskState, task_not_found, unrecognized_record


@dataclass(frozen=True, slots=True)
class Cancellation:
    """The result of a request to cancel a task."""

    id: str
    state: TaskState
    """The task's state after the request, normally cancelled.

    It is running if the worker was asked to stop the task, and ready or scheduled if the task must
    run again for its clean-up steps. A task that had already ended keeps its state.
    """
    worker: str | None = None

    @property
    def requested(self) -> bool:
        """Whether the cancellation is still pending.

        The task ends once a worker has stopped it, or has run its clean-up steps.
        """
        return not self.state.ended


def cancel_task(
    task_id: str, *, reason: str = "cancelled by request", force: bool = False
) -> Call[Cancellation]:
    """Cancels a waiting task, or asks its worker to stop it.

    Running the call may raise TaskNotFound.
    """

    def read(reply: Any) -> Cancellation:
        match reply[0]:
            case "cancelled":
                return Cancellation(task_id, TaskState.CANCELLED)
            case "requested":
                return Cancellation(task_id, TaskState.RUNNING, reply[1])
            case "ended" | "cleans-up":
                return Cancellation(task_id, BY_LETTER[reply[1]])
            case "foreign":
                raise unrecognized_record(task_id)
            case _:
                raise task_not_found(task_id)

    args = (task_id, reason[:200], "1" if force else "")
    return Call("tasks/cancel_task", shard_of(task_id), args, read)


def cancel_first_page(
    task_id: str, *, reason: str, force: bool = False
) -> Call[tuple[Cancellation, bool]]:
    """Cancels a task and as many of its descendants as one script call can handle.

    The reply also says whether descendants remain, which later `promote_due` calls cancel.
    """
    call = cancel_task(task_id, reason=reason, force=force)

    # The reply ends with "more" if there are more descendants to cancel.
    return call.with_reader(lambda reply: (call.read(reply), reply[-1] == "more"))
