"""Gives each step, wait and spawn of a handler the same identity in all runs of its task.

A handler runs again from its start, so a call is identified by its key and its occurrence: the
number of calls with that key so far. The occurrence is not reliable among calls that run in
parallel, nor after a checkpoint that lets the handler skip calls. Reusing a key in either situation
raises an `ambiguous-key` error.
"""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from coordq.base.handler_state import inherited_variables
from coordq.errors import InvalidInput
from coordq.work.replay.inspection.asyncio_tasks import is_awaited_by_thread

current_section: Final[ContextVar[Any]] = ContextVar("coordq_section", default=None)
"""The innermost `Section` inside which the caller runs, or None."""
inherited_variables.append(current_section)
caller_awaits: Final[ContextVar[bool | None]] = ContextVar("coordq_caller_awaits", default=None)
"""Whether the methods of `ctx` return coroutines, if `agent_core/bridge.py` has decided that."""
open_steps: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, int]] = WeakKeyDictionary()
"""The number of unfinished steps on each event loop that is not the worker's."""


class FrameworkCall(NamedTuple):
    """Describes a step or wait that an integration makes from inside an agent framework.

    The application does not control the code around such a call, which changes three rules:

    - The framework's `except` blocks do not make a step a clean-up step. Many frameworks run a
      whole agent inside one, for example after they have found that no event loop is running.
    - The framework's timeouts do not keep a wait from suspending the run.
    - A step waits for its limits and retries in memory, because a replay would repeat the
      framework's tools that are not steps.
    """

    handling: BaseException | None
    """The error that the application was handling when it called the framework."""
    is_optional: bool
    """Whether a replay may omit the call, because it has no effect apart from its cost."""
    can_be_repeated: bool
    """Whether a failed step may be called again with the same arguments, without a replay."""


framework_call: Final[ContextVar[FrameworkCall | None]] = ContextVar(
    "coordq_framework_call", default=None
)


class Occurrences:
    """Counts how often each call key has occurred in a handler or inside one step."""

    def __init__(self) -> None:
        self._counts: dict[str, tuple[int, object]] = {}

    def count(self, subject: str, method: str, key: str) -> int:
        """Counts a step, spawn or wait, and returns how often its key has now been used.

        Args:
            subject: The kind of the call and its key, such as "step draft".
            method: The method that the handler has called, for the error message.
            key: The key that the handler passed, for the error message.

        Raises:
            InvalidInput: Another asyncio task or thread has used the subject (`ambiguous-key`).
        """
        caller = sequential_caller()
        number, first_caller = self._counts.setdefault(subject, (0, caller))
        if first_caller is not caller:
            where = "in two asyncio tasks or threads, whose order may differ in the next run"
            raise ambiguous_key(method, key, where)
        self._counts[subject] = number + 1, caller
        return number + 1


def running_task() -> asyncio.Task[object] | None:
    """Returns the asyncio task that is calling, or None in a thread without an event loop."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def sequential_caller() -> object:
    """Returns the asyncio task or thread that fixes the order of the caller's calls."""
    task = running_task()
    return threading.current_thread() if task is None or is_awaited_by_thread(task) else task


def blocks_other_steps() -> bool:
    """Returns whether a sync caller is blocking an event loop that unfinished steps need."""
    task = running_task()
    return task is not None and bool(open_steps.get(task.get_loop()))


def ambiguous_key(method: str, key: str, where: str, *, or_else: str = "") -> InvalidInput:
    """Returns the error for a call that a later run could mistake for another one."""
    used = f"with the key {key!r}" if key else "without a key"
    example = f'f"{key or method} {{item}}"'
    example = example if method in {"step", "wait_approval"} else f"key={example}"
    return InvalidInput(
        f"ctx.{method} is called {used} {where}. Give each call a key of its own, such as "
        f"{example}{or_else}.",
        code="ambiguous-key",
        key=key,
    )
