"""Finds the errors that are being handled by the code which awaits a branch.

In `finally: await asyncio.gather(close(a), close(b))`, the steps inside `close` clean up after an
error. But they run in asyncio tasks of their own, where `sys.exception()` is None. A branch has
the errors during which it was started, and those of whoever awaits it. To find the latter, this
module has to read a few private attributes.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import traceback
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from types import FunctionType
from typing import Any

from coordq.work.handlers.replay.inspection.activity import stack_of
from coordq.work.handlers.replay.inspection.loop_watch import InheritedError, current_watch


@dataclass(slots=True)
class OuterErrors:
    """What is being handled around a branch."""

    errors: list[BaseException] = field(default_factory=list)
    reaches_handler: bool = False
    """Whether the handler's own asyncio task or thread was found."""
    of_handler: BaseException | None = None
    """The one of the errors that is being handled there."""


def inherited_by(branch: object) -> list[InheritedError]:
    """Returns the errors during which a branch was started, and which are still being handled."""
    return [
        inherited
        for inherited in current_watch().inherited.get(branch, ())
        # A cancelled task often leaves its clean-up to a shielded branch, and ends before it.
        if isinstance(inherited.error, asyncio.CancelledError)
        or inherited.error in _handled_by(inherited.handled_by)
    ]


def inside_step(branch: object) -> OuterErrors:
    """Returns what is being handled around a branch that a step has started."""
    return OuterErrors([inherited.error for inherited in inherited_by(branch)])


def around_task(branch: object, main_task: object) -> OuterErrors:
    """Returns what is being handled around a branch of an async handler."""
    outer = _of_waiters(branch, main_task)
    for error, task in inherited_by(branch):
        outer.errors.append(error)
        if task is main_task:
            outer.reaches_handler = True
            outer.of_handler = outer.of_handler or error
    return outer


def _of_waiters(branch: object, main_task: object) -> OuterErrors:
    """Follows the futures from a branch up to the handler."""
    outer = OuterErrors()
    seen = {branch}
    pending = [branch]
    while pending:
        for waiter in _waiters_of(pending.pop()):
            if isinstance(waiter, BaseException):
                outer.errors.append(waiter)
            elif isinstance(waiter, asyncio.Future) and waiter not in seen:
                seen.add(waiter)
                errors = _handled_by(waiter) if isinstance(waiter, asyncio.Task) else []
                outer.errors += errors[-1:]
                if waiter is main_task:
                    outer.reaches_handler = True
                    outer.of_handler = errors[-1] if errors else None
                else:
                    pending.append(waiter)
    return outer


def around_thread(main_thread: threading.Thread) -> OuterErrors:
    """Returns what a sync handler is handling while another of its threads makes a call."""
    thread_id = main_thread.ident or 0
    handled: Any = sys._current_exceptions().get(thread_id)  # type: ignore[attr-defined,unused-ignore]
    error = handled[1] if isinstance(handled, tuple) else handled  # a tuple before Python 3.12
    if error is None:
        return OuterErrors(reaches_handler=True)
    for frame, _ in traceback.walk_stack(sys._current_frames().get(thread_id)):
        is_pool_exit = frame.f_code.co_qualname == "Executor.__exit__"
        if is_pool_exit and frame.f_locals.get("exc_val") is error:
            return OuterErrors()  # the pool only finishes the work from before the error
    return OuterErrors([error], reaches_handler=True, of_handler=error)


def _waiters_of(future: object) -> Iterator[object]:
    """Yields what the end of a future may wake, and the errors for which its group cancels it."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, asyncio.TaskGroup):
            yield from getattr(owner, "_errors", None) or ()
            yield getattr(owner, "_on_completed_fut", None)
        elif isinstance(callback, partial):  # of wait_for
            yield from callback.args
        elif isinstance(callback, FunctionType) and callback.__module__ == "asyncio.tasks":
            cells = zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
            yield from (cell.cell_contents for name, cell in cells if name in {"outer", "waiter"})
        else:
            yield owner


def _handled_by(task: asyncio.Task[Any]) -> list[BaseException]:
    """Returns the errors that a task handles while it does not run, the innermost last."""
    # A coroutine lists the error that it handles last, after the object that it awaits.
    last_values = [gc.get_referents(coroutine)[-1] for coroutine, _ in stack_of(task)]
    return [value for value in last_values if isinstance(value, BaseException)]
