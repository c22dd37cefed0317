"""Finds the errors being handled by the code that started or awaits an asyncio task or thread.

In `finally: await asyncio.gather(close(a), close(b))`, the steps inside `close` clean up after an
error. But they run in asyncio tasks of their own, where `sys.exception()` is None. Such an asyncio
task or thread is called a *branch*. Its *outer errors* are the errors that were being handled when
it was started, plus the errors being handled by the asyncio tasks that await it.
"""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass, field

from coordq.work.replay.inspection import threads
from coordq.work.replay.inspection.asyncio_tasks import errors_handled_by, waiters_of
from coordq.work.replay.inspection.loop_watch import InheritedError, current_watch


@dataclass(slots=True)
class OuterErrors:
    """The errors that are being handled around an asyncio task or thread.

    For example, in `finally: await asyncio.gather(close(a), close(b))`, each `close` runs in its
    own asyncio task. The error that led to the `finally` block is an outer error of those tasks.
    """

    errors: list[BaseException] = field(default_factory=list)
    reaches_handler: bool = False
    """Whether the caller could be traced back to the handler's main asyncio task or thread."""
    of_handler: BaseException | None = None
    """The error that the handler's main asyncio task or thread is handling, if any."""


def inherited_by(branch: object) -> list[InheritedError]:
    """Returns the errors that an asyncio task has inherited from the code that started it.

    A task that is started in an `except` or `finally` block inherits that block's error. The error
    counts only until the block is left, unless it is a CancelledError.
    """
    return [
        inherited
        for inherited in current_watch().inherited.get(branch, ())
        # Keep a CancelledError even if it is no longer being handled. A cancelled asyncio task
        # often starts its clean-up with `asyncio.shield`, and ends before that clean-up does.
        if isinstance(inherited.error, asyncio.CancelledError)
        or inherited.error in errors_handled_by(inherited.handled_by)
    ]


def inside_step(branch: object) -> OuterErrors:
    """Like `around_task`, for an asyncio task that was started inside a step.

    Only the errors that were being handled when the asyncio task started are considered.
    """
    return OuterErrors([inherited.error for inherited in inherited_by(branch)])


def around_task(branch: object, main_task: object) -> OuterErrors:
    """Returns the errors being handled by the code that started or awaits an asyncio task."""
    outer = _of_waiters(branch, main_task)
    for error, task in inherited_by(branch):
        outer.errors.append(error)
        if task is main_task:
            outer.reaches_handler = True
            outer.of_handler = outer.of_handler or error
    return outer


def _of_waiters(branch: object, main_task: object) -> OuterErrors:
    """Collects the errors being handled by the asyncio tasks that await `branch`.

    The search follows the chain of awaiting asyncio tasks up to the handler's main one.
    """
    outer = OuterErrors()
    seen = {branch}
    pending = [branch]
    while pending:
        for waiter in waiters_of(pending.pop()):
            if isinstance(waiter, BaseException):
                outer.errors.append(waiter)
            elif isinstance(waiter, asyncio.Future) and waiter not in seen:
                seen.add(waiter)
                errors = errors_handled_by(waiter) if isinstance(waiter, asyncio.Task) else []
                outer.errors += errors[-1:]
                if waiter is main_task:
                    outer.reaches_handler = True
                    outer.of_handler = errors[-1] if errors else None
                else:
                    pending.append(waiter)
    return outer


def around_thread(main_thread: threading.Thread) -> OuterErrors:
    """Returns the error that a sync handler's main thread is handling.

    This tells the handler's other threads whether their steps are part of a clean-up.
    """
    error = threads.error_handled_by(main_thread)
    if error is None:
        return OuterErrors(reaches_handler=True)
    if threads.is_leaving_pool(main_thread, error):
        # The main thread is leaving a thread pool's `with` block because of the error, and is
        # waiting for the pool's jobs. Those jobs were submitted before the error, so do not treat
        # them as clean-up.
        return OuterErrors()
    return OuterErrors([error], reaches_handler=True, of_handler=error)
