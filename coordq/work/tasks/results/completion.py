"""Definitions shared by the code that waits for tasks and flows and returns their results."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.clock import redis_now_ms
from coordq.base.ids import created_ms, shard_of
from coordq.engine.call import BLOCK_S, Call
from coordq.errors import WaitTimeout, ending_error
from coordq.work.tasks.calls import queries
from coordq.work.tasks.model import Task, TaskState

REMEMBERED_MAX: Final = 10_000
"""How many IDs `UnreadNotifications` remembers."""
AT_ONCE_MS: Final = 50
"""A wait begins "at once" if its task is at most this old."""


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
    """Knows which notifications a reply list will get, and which of them may be outdated.

    Redis sends a notification even if its caller has stopped waiting, or has read the outcome
    directly. If the task is then retried, a later caller could receive the outdated outcome. So a
    waiter verifies such a notification by reading the task or flow again.

    An enqueue can subscribe to its task's notification, which saves the wait a call. Each wait that
    begins at once allows one such enqueue on its shard. That wait also empties the shard's reply
    list, so notifications that nobody wants cannot pile up.
    """

    def __init__(self) -> None:
        self._has_abandoned_wait = False
        self._doubtful: OrderedDict[str, None] = OrderedDict()
        self._subscribed: OrderedDict[str, None] = OrderedDict()
        """The tasks whose enqueue has subscribed, until their notification is read."""
        self._shards_to_subscribe: set[int] = set()

    def subscribe(self, task_id: str, *, is_new: bool) -> bool:
        """Returns whether the enqueue of a task should subscribe, and records that it does.

        Call this before the enqueue, since another caller may read the notification at any time.

        Args:
            is_new: False for an ID that the caller has chosen. Enqueuing an existing task again
                does not change its subscribers, and a deleted task may have left a notification.
        """
        if not is_new:
            self._mark_doubtful(task_id)
            return False
        if not self._shards_to_subscribe or shard_of(task_id) not in self._shards_to_subscribe:
            return False
        self._shards_to_subscribe.discard(shard_of(task_id))
        _remember(self._subscribed, task_id)
        return True

    def can_skip_look_up(self, subject: str, timeout: float | None) -> bool:
        """Returns whether a wait can rely on the subscription of the enqueue."""
        if subject in self._subscribed and not _begins_at_once(subject, timeout):
            self._mark_doubtful(subject)  # Its ID may belong to another task by now.
        return subject in self._subscribed

    def _mark_doubtful(self, subject: str) -> None:
        if subject in self._subscribed:
            self._subscribed.pop(subject, None)
            _remember(self._doubtful, subject)

    def note_wait(self, subject: str, timeout: float | None) -> None:
        """Records that a caller is about to wait for a notification."""
        if _begins_at_once(subject, timeout):
            self._shards_to_subscribe.add(shard_of(subject))

    def note_notification(self, subject: str, ended: object) -> None:
        """Records that a notification has been taken from the reply list."""
        if subject in self._subscribed:
            self._subscribed.pop(subject, None)
            # The task may have ended and been retried before its wait began.
            if not _is_final(ended):
                _remember(self._doubtful, subject)

    def note_abandoned_wait(self) -> None:
        """Records that a caller has stopped waiting. Its notification may come at any time."""
        self._has_abandoned_wait = True

    def note_direct_read(self, subject: str) -> None:
        """Records that a caller has got the outcome of a task or flow without its notification."""
        _remember(self._doubtful, subject)

    def may_include(self, subject: str) -> bool:
        """Returns whether a notification for this task or flow ID may be outdated."""
        return self._has_abandoned_wait or subject in self._doubtful


def _remember(ids: OrderedDict[str, None], subject: str) -> None:
    ids[subject] = None
    if len(ids) > REMEMBERED_MAX:
        ids.popitem(last=False)


def _begins_at_once(subject: str, timeout: float | None) -> bool:
    """Returns whether a wait follows its enqueue closely, and has time to poll.

    Any other wait reads the task first, because the notification may have expired or been lost.
    """
    can_poll = timeout is None or timeout > BLOCK_S
    return can_poll and redis_now_ms() - created_ms(subject) <= AT_ONCE_MS


def _is_final(ended: object) -> bool:
    """Returns whether a task has an outcome that no retry can replace."""
    return isinstance(ended, Task) and ended.state is TaskState.SUCCEEDED and not ended.has_journal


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
