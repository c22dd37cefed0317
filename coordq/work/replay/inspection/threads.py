"""Reads the frames of other threads, to find out what a sync handler is doing."""

# ruff: noqa: SLF001 - `sys._current_frames` and `sys._current_exceptions` are documented

from __future__ import annotations

import concurrent.futures
import sys
import threading
import traceback
from typing import Final

from coordq.work.replay.inspection.activity import Activity
from coordq.work.replay.inspection.asyncio_tasks import function_name

_BLOCKED: Final = ("threading.", "queue.", "selectors.", "asyncio.")
_IDLE: Final = (*_BLOCKED, "concurrent.futures.", "coordq.", "redis.")


def activity_of(thread: threading.Thread, waiting_count: int) -> Activity:
    """Returns what a sync handler is doing while `waiting_count` of its other threads wait."""
    innermost = sys._current_frames().get(thread.ident or 0)
    if innermost is None:
        return Activity()
    activity = Activity(is_busy=not function_name(innermost).startswith(_BLOCKED))
    call = innermost
    for frame, _ in traceback.walk_stack(innermost):
        if not function_name(frame).startswith(("concurrent.futures.", "threading.", "queue.")):
            # Count a thread that is blocked in coordq's own code as busy. Such a thread is not
            # waiting for the handler's other threads: it is inside a coordq call, or the handler
            # has ended and the thread is back with the worker.
            activity.is_busy |= function_name(frame).startswith("coordq.")
            break
        call = frame
    if not activity.is_busy and not function_name(call).startswith(("selectors.", "asyncio.")):
        activity.has_timeout = call.f_locals.get("timeout") is not None
        # With FIRST_COMPLETED, the handler is racing its threads. Report that, so that a `ctx` wait
        # in one of them is rejected. If such a wait lost the race, its thread could not be
        # cancelled, and the thread pool would never shut down.
        return_when = call.f_locals.get("return_when")
        activity.races_work = return_when == concurrent.futures.FIRST_COMPLETED
        if call.f_code is concurrent.futures.as_completed.__code__:
            # If more futures are running than are blocked in `ctx` calls, some thread is doing
            # something else. That thread is not inspected. It may be sleeping to implement a
            # timeout, so assume a race against a timer.
            running_count = sum(future.running() for future in call.f_locals.get("pending", ()))
            activity.is_busy = activity.races_timer = running_count > waiting_count
    return activity


def is_any_busy(main_thread: threading.Thread | None) -> bool:
    """Returns whether any thread is busy with application code, even a thread of another run."""
    frames = sys._current_frames()
    others = set(threading.enumerate()) - {threading.main_thread()}
    for thread in filter(None, {main_thread, *others}):
        innermost = frames.get(thread.ident or 0)
        if innermost is not None and not function_name(innermost).startswith(_IDLE):
            return True
    return False


def error_handled_by(thread: threading.Thread) -> BaseException | None:
    """Returns the error that a thread is handling, or None."""
    return sys._current_exceptions().get(thread.ident or 0)


def is_leaving_pool(thread: threading.Thread, error: BaseException) -> bool:
    """Returns whether a thread is leaving the `with` block of an executor because of an error."""
    return any(
        frame.f_code.co_qualname == "Executor.__exit__" and frame.f_locals.get("exc_val") is error
        for frame, _ in traceback.walk_stack(sys._current_frames().get(thread.ident or 0))
    )
