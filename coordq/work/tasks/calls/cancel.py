"""Cancels a task."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordq.base.ids import shard_of
from coordq.engine.call import Call
from coordq.work.tasks.model import BY_LETTER, TaskState, task_not_found, unrecognized_record


@dataclass(frozen=True, slots=True)
class Cancellation:
    """What a cancel did."""

    id: str
    state: TaskState
    """Cancelled; running, when its worker was asked to stop it; ready or scheduled, when it runs
    again for its clean-up steps; or the state in which it had ended before."""
    worker: str | None = None

    @property
    def requested(self) -> bool:
        """Whether it ends later, because a worker has to stop it or run its clean-up steps."""
        return not self.state.ended


def cancel_task(
    task_id: str,
    *,
    reason: str = "cancelled by request",
    state: TaskState | None = None,
    force: bool = False,
) -> Call[Cancellation]:
    """Cancels a waiting task, or asks its worker to stop it. The reply raises TaskNotFound."""

    def read(reply: Any) -> Cancellation:
        match reply[0]:
            case b"cancelled":
                return Cancellation(task_id, TaskState.CANCELLED)
            case b"requested":
                return Cancellation(task_id, TaskState.RUNNING, reply[1].decode())
            case b"ended" | b"cleans-up":
                return Cancellation(task_id, BY_LETTER[reply[1].decode()])
            case b"foreign":
                raise unrecognized_record(task_id)
            case _:
                raise task_not_found(task_id)

    args = (task_id, reason[:200], state.letter if state else "", "1" if force else "")
    return Call("tasks/cancel_task", shard_of(task_id), args, read)


def cancel_first_page(
    task_id: str, *, reason: str, state: TaskState | None = None, force: bool = False
) -> Call[tuple[Cancellation, bool]]:
    """Cancels a task, and also replies whether descendants are left for `promote_due`.

    If `state` is given, an unfinished task in another state counts as not found.
    """
    call = cancel_task(task_id, reason=reason, state=state, force=force)

    def read(reply: Any) -> tuple[Cancellation, bool]:
        has_more_descendants = reply[-1] == b"more"
        return call.read(reply), has_more_descendants

    return Call(call.script, call.shard, call.args, read)
