"""Records the asyncio tasks and timeouts that a handler starts.

asyncio does not record which code has started a task or a timer. So this module wraps the three
methods of the event loop that create them, and finds the handler through a context variable.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from coordq.base import clock
from coordq.base.handler_state import current_step
from coordq.work.replay.identity import running_task

_current: Final[ContextVar[LoopWatch | None]] = ContextVar("coordq_loop_watch", default=None)
_wrapped_loops: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()

_TIMEOUT_MODULES: Final = (
    "anyio.",
    "async_timeout",
    "asyncio.locks",
    "asyncio.queues",
    "asyncio.tasks",
    "asyncio.timeouts",
)
"""The modules whose event loop timers are treated as timeouts.

A timer also counts as a timeout if its callback is a method of a future, such as `cancel`.
"""


class InheritedError(NamedTuple):
    """An error that was being handled when an asyncio task, or an ancestor of it, was started."""

    error: BaseException
    handled_by: asyncio.Task[Any]


class Branch(NamedTuple):
    """An asyncio task that a handler has started outside steps."""

    parent: ref[asyncio.Task[Any]] | None
    """The asyncio task that created this asyncio task.

    The reference is weak, so that a child that outlives the run does not keep its parent in memory.
    """
    started_at: float
    """When the asyncio task was started, as a `clock.monotonic` value."""


class _Timeout(NamedTuple):
    due: float
    """When the timeout expires, in event loop time."""
    task: ref[asyncio.Task[Any]]
    """The asyncio task that started the timeout."""


class LoopWatch:
    """A context manager that records the asyncio tasks and timeouts started by one run."""

    task: asyncio.Task[Any] | None = None
    """The asyncio task of the handler, as long as the handler is running."""
    _outer_step: object = None

    def __enter__(self) -> None:
        task = self.task = asyncio.current_task()
        assert task is not None
        if task.get_loop() not in _wrapped_loops:
            _wrap(task.get_loop())
        # Remember the step in which the handler was started. Normally there is none, but a test may
        # run a whole handler inside another handler's step.
        self._outer_step = current_step.get()
        self._token = _current.set(self)

    def __exit__(self, *_: object) -> None:
        self.task = None
        try:  # noqa: SIM105 - every async task passes here, and `suppress` is slow
            _current.reset(self._token)
        # Ignore a failed reset. The garbage collector may close the handler's coroutine in a
        # different `contextvars` context, where the token is not valid.
        except ValueError:
            pass

    @property
    def is_handler_running(self) -> bool:
        """Whether the handler has been called and has not ended."""
        return self.task is not None

    # Most handlers start no asyncio tasks or timers, so these collections are created on first use.

    @cached_property
    def branches(self) -> WeakKeyDictionary[Any, Branch]:
        """The asyncio tasks that the handler has started outside steps."""
        return WeakKeyDictionary()

    @cached_property
    def inherited(self) -> WeakKeyDictionary[Any, list[InheritedError]]:
        """The errors that were being handled when each asyncio task started, innermost last."""
        return WeakKeyDictionary()

    @cached_property
    def tasks_in_calls(self) -> set[object]:
        """The asyncio tasks that are in a step, spawn or wait. `Scope` keeps this up to date."""
        return set()

    @cached_property
    def _timeouts(self) -> WeakKeyDictionary[asyncio.Handle, _Timeout]:
        return WeakKeyDictionary()

    def running_tasks(self) -> list[asyncio.Task[Any]]:
        """Returns the unfinished asyncio tasks of the handler, including its main one."""
        return [task for task in (self.task, *self.branches) if task and not task.done()]

    def parent_of(self, task: object) -> object:
        """Returns the asyncio task that started the given asyncio task, or None."""
        branch = self.branches.get(task) if task is not None else None
        return branch.parent() if branch and branch.parent else None

    def tasks_with_timeout(self) -> set[object]:
        """Returns the asyncio tasks that have an active timeout outside steps."""
        now = asyncio.get_running_loop().time()
        return {
            task
            for handle, timeout in self._timeouts.items()
            if timeout.due > now and not handle.cancelled() and (task := timeout.task())
        }

    def note_task(self, task: asyncio.Task[Any]) -> None:
        """Records an asyncio task that the caller has just created."""
        creator = running_task()
        if self._is_in_handler_code(creator):
            self.branches[task] = Branch(ref(creator) if creator else None, clock.monotonic())
        if creator is None:
            return
        inherited = self.inherited.get(creator, [])
        if (error := sys.exception()) is not None:
            inherited = [*inherited, InheritedError(error, creator)]
        if inherited:
            self.inherited[task] = inherited

    def note_timer(self, handle: asyncio.Handle, due: float, callback: object) -> None:
        """Records a timer if it is a timeout, and not a sleep or a library's housekeeping."""
        is_timeout = isinstance(getattr(callback, "__self__", None), asyncio.Future)
        is_timeout |= str(getattr(callback, "__module__", "")).startswith(_TIMEOUT_MODULES)
        task = running_task() if is_timeout else None
        if task is not None and self._is_in_handler_code(task):
            self._timeouts[handle] = _Timeout(due, ref(task))

    def _is_in_handler_code(self, task: object) -> bool:
        return current_step.get() is self._outer_step and task not in self.tasks_in_calls


def current_watch() -> LoopWatch:
    """Returns the `LoopWatch` of the calling handler, or an empty one outside handlers."""
    return _current.get() or LoopWatch()


def _wrap(loop: Any) -> None:
    _wrapped_loops.add(loop)
    create = loop.create_task

    def create_and_note(*args: Any, **kwargs: Any) -> Any:
        task = create(*args, **kwargs)
        if watch := _current.get():
            watch.note_task(task)
        return task

    def noting_timer(start: Callable[..., Any], *, is_delay: bool) -> Callable[..., Any]:
        def start_and_note(*args: Any, **kwargs: Any) -> Any:
            handle = start(*args, **kwargs)
            if (watch := _current.get()) and len(args) > 1:
                watch.note_timer(handle, args[0] + (loop.time() if is_delay else 0), args[1])
            return handle

        return start_and_note

    loop.create_task = create_and_note
    loop.call_later = noting_timer(loop.call_later, is_delay=True)
    loop.call_at = noting_timer(loop.call_at, is_delay=False)
