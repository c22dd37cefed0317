"""Definitions shared by the code that waits for tasks and flows and returns their results."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.engine.call import Call
from coordq.errors import WaitTimeout, ending_error
from coordq.work.tasks.calls import queries
from coordq.work.tasks.model import Task, TaskState

READ_DIRECTLY_MAX: Final = 10_000
"""How many IDs `UnreadNotifications` remembers."""


@dataclass(frozen=True, slots=True)
class CompletionKind[T]:
    """Describes how to wait for one kind of object: either tasks or flows."""

    noun: str
    """The word to use in messages: "task" or "flow"."""
    watch: Callable[[Sequence[str], str], Call[list[T | None]]]
    """A function that takes IDs on one shard and a reply list's name, and builds a script call.

    The call returns each task or flow that has ended, and None for each unfinished one. When an
    unfinished one ends later, Redis sends it to the reply list, on which the client waits. The call
    raises NotFound for an unknown ID.
    """
    read: Callable[[bytes], tuple[str, T]]
    """Parses a reply list entry into an ID and the ended task or flow."""
    at_once: int = 200
    """The maximum number of IDs in one `watch` call."""

    def too_late(self, subject: str, timeout: float) -> WaitTimeout:
        """Builds the error for a timed-out wait on the task or flow whose ID is `subject`."""
        command = f"coordq why {subject}" if self.noun == "task" else f"coordq flow show {subject}"
        return WaitTimeout(
            f"{self.noun.capitalize()} {subject} did not end within {timeout:g} s; "
            f"it was not cancelled. Ask `{command}`.",
            id=subject,
        )


TASKS: Final = CompletionKind("task", queries.notify_on_completion, queries.read_completion)


class UnreadNotifications:
    """Tells whether a notification may be left over from an earlier wait of this client.

    Redis sends a notification even if its caller has stopped waiting, or has read the outcome
    directly. If the task is then retried, a later caller could receive the outdated outcome. So a
    waiter verifies such a notification by reading the task or flow again.
    """

    def __init__(self) -> None:
        self._has_abandoned_wait = False
        self._read_directly: OrderedDict[str, None] = OrderedDict()

    def note_abandoned_wait(self) -> None:
        """Records that a caller has stopped waiting. Its notification may come at any time."""
        self._has_abandoned_wait = True

    def note_direct_read(self, subject: str) -> None:
        """Records that a caller has got the outcome of a task or flow without its notification."""
        self._read_directly[subject] = None
        if len(self._read_directly) > READ_DIRECTLY_MAX:
            self._read_directly.popitem(last=False)

    def may_include(self, subject: str) -> bool:
        """Returns whether a notification for this task or flow ID may be outdated."""
        return self._has_abandoned_wait or subject in self._read_directly


def held_timeout(task_id: str) -> WaitTimeout:
    """Makes the error for a wait that has timed out on a held task."""
    return WaitTimeout(
        f"Task {task_id} did not end in time. It is held, because its workers cannot replay it. "
        f"`coordq why {task_id}` shows the cause and how to continue.",
        id=task_id,
    )


def result_of(task: Task) -> Any:
    """Returns the result of an ended task. Raises TaskFailed, TaskCancelled."""
    if task.state is TaskState.SUCCEEDED:
        return task.result
    raise ending_error(task.id, task.state, task.error or {}, name=task.name)
