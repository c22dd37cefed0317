"""Reads the frames and private attributes of asyncio tasks.

Python has no public way to ask what a task is waiting for, or which tasks are waiting for it.
If a Python version lacks one of the private attributes, this module returns less information
instead of raising. The tests in `tests/work/replay/waits` detect that.
"""

from __future__ import annotations

import asyncio
import gc
from collections import defaultdict
from collections.abc import Iterable, Iterator
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, GeneratorType
from typing import Any, Final

_AS_COMPLETED: Final = ("as_completed.", "_AsCompletedIterator.")


def function_name(frame: FrameType) -> str:
    """Returns the module and qualified name of a frame's function."""
    return f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"


def stack_of(task: asyncio.Task[Any]) -> Iterator[tuple[object, FrameType]]:
    """Yields the coroutines of a paused asyncio task with their frames, outermost first."""
    current: Any = task.get_coro()
    while current is not None:
        frame = None
        if isinstance(current, CoroutineType):
            frame, inner = current.cr_frame, current.cr_await
        elif isinstance(current, AsyncGeneratorType):
            frame, inner = current.ag_frame, current.ag_await
        elif isinstance(current, GeneratorType):
            frame, inner = current.gi_frame, current.gi_yieldfrom
        else:
            # Other awaitables, as in `async for`, do not expose their generator as an attribute, so
            # find it through the garbage collector.
            kinds = (CoroutineType, AsyncGeneratorType)
            inner = next((one for one in gc.get_referents(current) if type(one) in kinds), None)
        if frame is not None:
            yield current, frame
        current = inner


def functions_of(task: asyncio.Task[Any]) -> list[str]:
    """Returns the functions on a paused asyncio task's stack, outermost first.

    Sentry and OpenTelemetry wrap the coroutine of every task in one of their own. Such wrappers are
    left out, so the list is the same with and without tracing. A function counts as a wrapper if it
    awaits a coroutine that it holds in a variable.
    """
    names: list[str] = []
    for coroutine, frame in stack_of(task):
        awaited = getattr(coroutine, "cr_await", None)
        may_be_wrapper = not names and isinstance(awaited, CoroutineType)
        if may_be_wrapper and any(value is awaited for value in frame.f_locals.values()):
            continue
        names.append(function_name(frame))
    return names


def awaited_future(task: asyncio.Task[Any]) -> asyncio.Future[Any] | None:
    """Returns the future that an asyncio task is blocked on, or None if it is ready to run."""
    future: asyncio.Future[Any] | None = getattr(task, "_fut_waiter", None)
    return None if future is None or future.done() else future


def waiters_of(future: object) -> Iterator[object]:
    """Yields the asyncio tasks and futures that a future wakes when it completes.

    If the future belongs to a `TaskGroup`, this also yields the errors of the group's failed tasks.
    """
    for callback in _callbacks_of(future):
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, asyncio.TaskGroup):
            yield from getattr(owner, "_errors", None) or ()
            yield getattr(owner, "_on_completed_fut", None)
        elif isinstance(callback, FunctionType) and callback.__module__ == "asyncio.tasks":
            # `asyncio.gather`, `shield` and `wait` use a closure as their callback. Its variable
            # `outer` or `waiter` holds the future that the callback wakes.
            cells = zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
            yield from (cell.cell_contents for name, cell in cells if name in {"outer", "waiter"})
        else:
            yield owner


def racing_futures(task: asyncio.Task[Any]) -> set[object]:
    """Returns the futures that an asyncio task is racing with `asyncio.wait(FIRST_COMPLETED)`."""
    for _, frame in stack_of(task):
        is_in_wait = function_name(frame) == "asyncio.tasks._wait"
        if is_in_wait and frame.f_locals["return_when"] == asyncio.FIRST_COMPLETED:
            return set(frame.f_locals["fs"])
    return set()


def as_completed_groups(futures: Iterable[object]) -> list[set[object]]:
    """Groups futures by the call of `asyncio.as_completed` that they were passed to."""
    groups: defaultdict[object, set[object]] = defaultdict(set)
    for future in futures:
        for callback in _callbacks_of(future):
            if getattr(callback, "__qualname__", "").startswith(_AS_COMPLETED):
                groups[callback].add(future)
    return list(groups.values())


def is_awaited_by_thread(task: asyncio.Task[Any]) -> bool:
    """Returns whether a thread runs its event loop for this task, as in `asyncio.run`."""
    names = (getattr(callback, "__qualname__", "") for callback in _callbacks_of(task))
    return any("run_until_complete" in name for name in names)


def errors_handled_by(task: asyncio.Task[Any]) -> list[BaseException]:
    """Returns the errors that a paused asyncio task is handling, innermost last."""
    # Python has no public way to ask which exception a paused coroutine is handling. But
    # `gc.get_referents` lists that exception last.
    last_values = [gc.get_referents(coroutine)[-1] for coroutine, _ in stack_of(task)]
    return [value for value in last_values if isinstance(value, BaseException)]


def _callbacks_of(future: object) -> list[Any]:
    return [callback for callback, _ in getattr(future, "_callbacks", None) or ()]
