"""Passes a task function's enqueue hooks to the code that sends its task to Redis.

A bulk item or flow node may never be sent, or may be sent twice, so building it runs no hooks.
Instead, its task name is a `HookedName`, which refers to the task function. The sending code
creates a `HookedCall` from that name and calls `before` and `after`. Agents without enqueue hooks
use neither class.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from coordq.engine import dry_run
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest, refusal_of
from coordq.work.tasks.options.model import FunctionName

# The hook methods of a task function are private so that users do not call them.
# ruff: noqa: SLF001

OnReply = Callable[[int, TaskRequest, EnqueueResult], None]
"""A callback that receives a request's index in a bulk enqueue, the request and its result."""


@dataclass(slots=True)
class OutgoingTask:
    """A task that is about to be enqueued; `before_enqueue` may edit it."""

    name: str
    arguments: dict[str, Any]
    """The JSON arguments by parameter name. In a flow, other tasks' results are not included.

    A dataclass is a dictionary here, and a path or a date is a string.
    """
    options: dict[str, Any] = field(default_factory=dict)
    """The options that were given; the others have their defaults.

    They include the options of the flow or of `enqueue_many`, such as `options.get("headers")`.
    """

    def set_header(self, name: str, value: str) -> None:
        """Sets a header, a short string that the handler can read from `ctx.headers`."""
        self.options["headers"] = {**(self.options.get("headers") or {}), name: value}


class HookedFunction(Protocol):
    """A task function whose agent has enqueue hooks."""

    def _before_enqueue(self, task: OutgoingTask) -> None: ...
    def _after_enqueue(self, task: OutgoingTask, raw_handle: Any) -> None: ...


class HookedName(FunctionName):
    """A task name that also carries its task function, so that the enqueue hooks can run later."""

    function: HookedFunction


class HookedCall:
    """Runs the enqueue hooks for one task, once each, even if the task is sent several times."""

    def __init__(
        self, name: HookedName, arguments: Mapping[str, Any] | None, options: Mapping[str, Any]
    ) -> None:
        self._name = name
        self.task = OutgoingTask(FunctionName(name), _copy(arguments or {}), _copy(options))
        self._has_run_before = False
        self._has_run_after = False

    def copy(self) -> HookedCall:
        """Returns a copy whose hooks have not run yet, for example to run a flow again."""
        return HookedCall(self._name, self.task.arguments, self.task.options)

    def before(self) -> tuple[str, dict[str, Any], dict[str, Any]]:
        """Runs `before_enqueue`, and returns the name, arguments and options to send."""
        if not self._has_run_before:
            self._name.function._before_enqueue(self.task)
            self._has_run_before = True
        return self.task.name, self.task.arguments, self.task.options

    def after(self, raw_handle: Any) -> None:
        """Runs `after_enqueue`, except in a dry run or for a repeat, which store nothing."""
        is_stored = not dry_run.current() and not raw_handle._is_repeat
        if is_stored and not self._has_run_after:
            self._has_run_after = True
            self._name.function._after_enqueue(self.task, raw_handle)


class HookedBulk:
    """Runs the enqueue hooks for the items of one `enqueue_many` call."""

    def __init__(self, make_handle: Callable[[EnqueueResult], Any]) -> None:
        self._make_handle = make_handle
        self._calls: dict[int, HookedCall] = {}

    def before(
        self, position: int, name: HookedName, args: Any, options: Mapping[str, Any]
    ) -> tuple[str, Any, Mapping[str, Any]]:
        """Runs `before_enqueue` for one task of a batch, and returns its (name, args, options)."""
        self._calls[position] = HookedCall(name, args, options)
        return self._calls[position].before()

    @property
    def on_reply(self) -> OnReply | None:
        """The callback that runs `after_enqueue` for accepted items; None if no item has hooks."""
        return self._after if self._calls else None

    def _after(self, position: int, request: TaskRequest, result: EnqueueResult) -> None:
        if position not in self._calls:
            return
        if not result.no_room and refusal_of(request, result) is None:
            self._calls[position].after(self._make_handle(result))


def _copy(value: Any) -> Any:
    """Copies containers, so that a hook's edits reach neither the caller nor other tasks."""
    if isinstance(value, Mapping):
        return {key: _copy(item) for key, item in value.items()}
    return list(map(_copy, value)) if type(value) is list else value
