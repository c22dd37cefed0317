"""Middleware: hooks around every task of an agent, for tracing, metrics, audit or policy.

    class Timing(Middleware):
        async def wrap_run(self, ctx, call_next):
            started = clock.monotonic()
            try:
                return await call_next()
            finally:
                observe(ctx.name, clock.monotonic() - started)

    agent = Agent("crawler", middleware=[Timing()])

Override only the hooks that you need: the others cost nothing. The first middleware in the list is
the outermost, so `before_...` hooks run first to last, and `after_...` hooks last to first.

Hooks may be `def` or `async def`. A `def` hook runs on the event loop and must not block, except
for `on_end`, which runs in a thread. `before_enqueue` and `after_enqueue` must be `def`, because
sync producers call them too.

An exception in a hook is logged and changes nothing, except in these hooks:

- `before_enqueue` rejects the task by raising. It may also edit the task.
- `before_run` may raise a control exception, such as Snooze. Any other exception fails the run.
- `wrap_run` is part of the run. Its return value and its exceptions count as the handler's.
- `before_worker_boot` keeps the process from starting if it raises.
- `on_end` is called again later if it raises.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final

from coordq.base.wording import closest
from coordq.errors import invalid_agent
from coordq.work.handlers.context import Context
from coordq.work.handlers.injection import function_name
from coordq.work.tasks.control_exceptions import ControlException, Suspended
from coordq.work.tasks.enqueue_hooks import OutgoingTask

if TYPE_CHECKING:
    from coordq.work.tasks.model import Task

CallNext = Callable[[], Awaitable[Any]]
Hook = Callable[..., Any]
ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None]

_log: Final = logging.getLogger("coordq.middleware")

_ENQUEUE_HOOKS: Final = ("before_enqueue", "after_enqueue")
_HOOKS_OF_EACH_RUN: Final = ("before_run", "wrap_run", "after_run", "on_suspend")


class AttemptError(dict[str, Any]):
    """The error of an attempt, with its "type", "message", "traceback" and "reason".

    The error of a step also has its "step" and "attempt".
    """

    def __init__(self, stored: Mapping[str, Any], exc_info: ExcInfo) -> None:
        super().__init__(stored)
        self.exc_info = exc_info
        """The `exc_info` tuple for `logging`. The traceback starts in the application's code."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Copy and pickle as a plain dict, because the traceback cannot be copied.
        return dict, (dict(self),)


class Middleware:
    """Base class of all middleware. Every hook is optional."""

    may_span_waits = False
    """Set this to True if the middleware's hooks need not run when a handler waits.

    During a short wait, a worker can keep the handler in memory (the run cache), and then no hook
    runs. By default, a middleware disables the run cache if it overrides `before_run`, `wrap_run`,
    `after_run` or `on_suspend`. Every wait then ends the run, and the handler is replayed.
    """
    _wraps_on_end = False
    """Whether this middleware's hooks also run around the built-in task that calls `on_end`."""

    def before_enqueue(self, task: OutgoingTask) -> None:
        """Runs in the producer before a task function is enqueued, including as part of a flow."""

    def after_enqueue(self, task: OutgoingTask, handle: Any) -> None:
        """Runs in the producer, once the task is stored. The task may already have run.

        Args:
            handle: The task's handle, with its `id`. `created` is False if another task held its
                unique key.
        """

    def before_worker_boot(self) -> Any:
        """Runs in each of the worker's child processes, before it claims its first task."""

    def before_worker_shutdown(self) -> Any:
        """Runs after the last task of a child process, before its dependencies are closed."""

    def before_run(self, ctx: Context, args: Mapping[str, Any]) -> Any:
        """Runs before the handler, with its validated arguments."""

    async def wrap_run(self, ctx: Context, call_next: CallNext) -> Any:
        """Runs around the handler: call `call_next()` and return its result."""
        return await call_next()

    def after_run(
        self, ctx: Context, *, result: Any = None, error: BaseException | None = None
    ) -> Any:
        """Runs after the handler, with its result or exception.

        Args:
            error: CancelledError if the run was stopped, `coordq.Suspended` if it has to wait.
        """

    def after_skip(self, ctx: Context, signal: ControlException) -> Any:
        """Runs instead of the handler if `before_run` raised a control exception such as Snooze."""

    def on_retry(self, ctx: Context, *, error: AttemptError, delay: float) -> Any:
        """Runs when the task will be tried again in `delay` seconds."""

    def on_suspend(self, ctx: Context, *, wait: Suspended) -> Any:
        """Runs when a wait has ended the run; its handler will run again from its start."""

    def on_error(self, ctx: Context, *, error: AttemptError, will_retry: bool) -> Any:
        """Runs when an attempt has raised or timed out, for reporting its exception.

        A task can also fail without an exception. Use `on_end` to learn of every failure.
        """

    def on_end(self, task: Task) -> Any:
        """Runs at least once after a task has succeeded, failed or been cancelled, for any reason.

        Any worker of the agent may call it, and a `def` runs in a thread. If it raises or takes
        more than five minutes, it is called again, for about three days.

        Args:
            task: The ended task, with its `state`, `args`, and `result` or `error`. A task that is
                retried by hand ends again with a higher `version`, and the two calls may come in
                any order.
        """


HOOKS: Final = tuple(name for name, value in vars(Middleware).items() if inspect.isfunction(value))


class Hooks:
    """The hook methods of an agent's middleware, by hook name, outermost middleware first."""

    def __init__(self, middleware: Iterable[object] = ()) -> None:
        listed = list(middleware)
        for instance in listed:
            _check_middleware(instance)
        self._by_name = {name: hooks for name in HOOKS if (hooks := _overrides(listed, name))}
        self.has_end_hooks = "on_end" in self._by_name
        self.has_run_hooks = bool(self._by_name.keys() - {*_ENQUEUE_HOOKS, "on_end"})
        """Whether any middleware defines a hook other than the enqueue hooks and `on_end`."""
        self.has_enqueue_hooks = any(name in self._by_name for name in _ENQUEUE_HOOKS)
        per_run = [one for one in listed if not getattr(one, "may_span_waits", False)]
        self.may_span_waits = not any(_overrides(per_run, name) for name in _HOOKS_OF_EACH_RUN)

    def overrides(self, name: str) -> tuple[Hook, ...]:
        """Returns each middleware's implementation of a hook, in the order of calling."""
        hooks = self._by_name.get(name, ())
        return hooks[::-1] if name.startswith("after_") else hooks

    async def call(self, name: str, *args: Any, **more: Any) -> None:
        """Calls a hook on every middleware that defines it, stopping at the first exception."""
        for hook in self.overrides(name):
            result = hook(*args, **more)
            if inspect.isawaitable(result):
                await result

    async def notify(self, name: str, *args: Any, **more: Any) -> None:
        """Calls a hook on every middleware that defines it. Exceptions are only logged."""
        for hook in self.overrides(name):
            try:
                result = hook(*args, **more)
                if inspect.isawaitable(result):
                    await result
            except asyncio.CancelledError, GeneratorExit, Suspended:
                raise
            except BaseException:  # noqa: BLE001 - as promised in the module's docstring
                _log.exception("%s failed", function_name(hook))

    def wrap(self, ctx: Context, run: CallNext) -> CallNext:
        """Returns `run` wrapped in all `wrap_run` hooks."""
        for hook in reversed(self.overrides("wrap_run")):
            run = _bind_hook(hook, ctx, run)
        return run

    def before_enqueue(self, task: OutgoingTask) -> None:
        """Lets every middleware edit or reject the task."""
        for hook in self.overrides("before_enqueue"):
            hook(task)

    def after_enqueue(self, task: OutgoingTask, handle: Any) -> None:
        """Notifies every middleware that the task was enqueued. Exceptions are logged."""
        for hook in self.overrides("after_enqueue"):
            try:
                hook(task, handle)
            except Exception:  # noqa: BLE001 - as promised in the module's docstring
                _log.exception("%s failed", function_name(hook))


def _bind_hook(hook: Hook, ctx: Context, run: CallNext) -> CallNext:
    async def call() -> Any:
        answer = hook(ctx, run)
        return await answer if inspect.isawaitable(answer) else answer

    return call


def _overrides(middleware: list[Any], name: str) -> tuple[Hook, ...]:
    default = getattr(Middleware, name)
    overriding = (one for one in middleware if getattr(type(one), name) is not default)
    return tuple(getattr(instance, name) for instance in overriding)


def _check_middleware(middleware: object) -> None:
    """Raises InvalidInput unless this is a Middleware with valid, correctly spelled hooks."""
    if not isinstance(middleware, Middleware):
        raise invalid_agent(
            f"middleware {middleware!r} is not an instance of a subclass of coordq.Middleware."
        )
    owner = type(middleware).__name__
    for name in _ENQUEUE_HOOKS:
        if inspect.iscoroutinefunction(getattr(middleware, name)):
            problem = "is async, but sync producers call it too"
            raise invalid_agent(f"{owner}.{name} {problem}: use def.")
    try:
        inspect.signature(middleware.on_end).bind(None)
    except TypeError:
        raise invalid_agent(f"{owner}.on_end must take one argument, the task.") from None
    own_names = set(dir(type(middleware))) - set(dir(Middleware))
    for name in sorted(own_names):
        meant = closest(name, HOOKS, cutoff=0.85)
        if meant and callable(getattr(middleware, name)):
            raise invalid_agent(f"{owner}.{name} is not a hook: did you mean {meant}?")
