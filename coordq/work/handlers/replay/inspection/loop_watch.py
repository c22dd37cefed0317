"""Notes the asyncio tasks and timers that a handler starts.

asyncio keeps no record of who has started them. So this module wraps the three methods of the event
loop through which they all pass, and attributes them by a context variable.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from coordq.work.handlers.replay.identity import current_step, running_task

_current: Final[ContextVar[LoopWatch | None]] = ContextVar("coordq_loop_watch", default=None)
_wrapped_loops: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()

ASYNC_LIBRARIES: Final = ("asyncio.", "anyio.", "async_timeout")


class InheritedError(NamedTuple):
    """An error that was being handled when a branch, or one above it, was started."""

    error: BaseException
    handled_by: asyncio.Task[Any]


class HandlerTimer(NamedTuple):
    """A timer of the event loop."""

    due: float
    """By the clock of the event loop."""
    callback: object
    task: asyncio.Task[Any] | None
    """The task whose sleep or timeout it is; None if `call_later` was called directly."""


class LoopWatch:
    """What the handler of one run has started. It is called inside a `with` block of this."""

    is_handler_running = False
    _outer_step: object = None

    def __enter__(self) -> None:
        loop = asyncio.get_running_loop()
        if loop not in _wrapped_loops:
            _wrap(loop)
        self._outer_step = current_step.get()  # a test may run a task inside a step
        self._token = _current.set(self)
        self.is_handler_running = True

    def __exit__(self, *_: object) -> None:
        self.is_handler_running = False
        with suppress(ValueError):  # the garbage collector closes a run in another context
            _current.reset(self._token)

    def include_caller(self, *, main_task: asyncio.Task[Any]) -> None:
        """Watches the calling asyncio task from now on, for a handler outside a `with` block."""
        caller = running_task()
        loop = main_task.get_loop()
        if _current.get() is self or caller is None or caller.get_loop() is not loop:
            return
        if loop not in _wrapped_loops:
            _wrap(loop)
        _current.set(self)
        if caller is not main_task and current_step.get() is None:
            self.branches.add(caller)

    # Most handlers start nothing, so these are made on first use.

    @cached_property
    def branches(self) -> WeakSet[asyncio.Task[Any]]:
        """The tasks that were started outside steps."""
        return WeakSet()

    @cached_property
    def inherited(self) -> WeakKeyDictionary[Any, list[InheritedError]]:
        """By task, including those inside steps. The innermost error is last."""
        return WeakKeyDictionary()

    @cached_property
    def _timers(self) -> WeakKeyDictionary[asyncio.Handle, HandlerTimer]:
        return WeakKeyDictionary()

    def pending_timers(self) -> list[HandlerTimer]:
        """Returns the timers that were started outside steps, and have yet to fire."""
        now = asyncio.get_running_loop().time()
        timers = self._timers.items()
        return [timer for handle, timer in timers if timer.due > now and not handle.cancelled()]

    def note_task(self, task: asyncio.Task[Any]) -> None:
        """Notes a task that the caller has just created."""
        if current_step.get() is self._outer_step:
            self.branches.add(task)
        creator = running_task()
        if creator is None:
            return
        inherited = self.inherited.get(creator, [])
        if (error := sys.exception()) is not None:
            inherited = [*inherited, InheritedError(error, creator)]
        if inherited:
            self.inherited[task] = inherited

    def note_timer(self, handle: asyncio.Handle, due: float, callback: object) -> None:
        """Notes a timer. It is called by the wrapper of the method that has started it."""
        module = str(sys._getframe(2).f_globals.get("__name__"))  # noqa: SLF001 - it is documented
        # In asyncio, `call_later` calls `call_at`. In uvloop it is the other way round.
        is_own = module.startswith(("coordq.", "asyncio.base_events"))
        if not is_own and current_step.get() is self._outer_step:
            task = running_task() if module.startswith(ASYNC_LIBRARIES) else None
            self._timers[handle] = HandlerTimer(due, callback, task)


def current_watch() -> LoopWatch:
    """Returns that of the calling handler, or an empty one."""
    return _current.get() or LoopWatch()


def is_in_thread_of_async_handler() -> bool:
    """Returns whether the caller has the context variables of an async handler, but no event loop.

    That is so in `asyncio.to_thread`. In other threads, nothing shows which step has started them.
    """
    has_loop = asyncio._get_running_loop() is not None  # noqa: SLF001 - it does not raise
    return not has_loop and _current.get() is not None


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
