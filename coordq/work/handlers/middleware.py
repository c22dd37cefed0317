"""Middleware: hooks around every task of an agent, for tracing, metrics, audit or policy.

    class Timing(Middleware):
        async def wrap_run(self, ctx, call_next):
            started = clock.monotonic()
            try:
                return await call_next()
            finally:
                observe(ctx.name, clock.monotonic() - started)

    agent = Agent("crawler", middleware=[Timing()])

The docstring of `Middleware` says in which order the hooks run, and what their exceptions do.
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
    """Base class of all middleware. Every hook is optional.

    Override only the hooks that you need: the others cost nothing. The first middleware in an
    agent's list is the outermost, so `before_...` hooks run first to last, and `after_...` hooks
    last to first.

    Hooks may be `def` or `async def`, except for the two enqueue hooks, which must be `def` because
    sync producers call them too. In a worker, even a `def` hook runs on the event loop and must not
    block. Only `on_end` runs in a thread.

    So with Django, use the async ORM or `sync_to_async` in those hooks. The worker manages the
    database connection of that thread, but not connections that are opened in `asyncio.to_thread`.
    Context variables that a hook sets reach a sync handler, but thread-local state and Django's
    active language do not. Set those in a decorator below `@agent.task`.

    In a hook, `ctx.client` is the async client, even around a sync handler. Among the hooks of a
    run, only `before_run` is given the task's arguments. The others can read `(await
    ctx.client.tasks.get(ctx.task_id)).args`.

    An exception in a hook is logged and changes nothing, except in these hooks:

    - `before_enqueue` rejects the task by raising.
    - `before_run` may raise a control exception, such as Snooze. Any other exception fails the
      attempt.
    - `wrap_run` is part of the run. Its return value and its exceptions count as the handler's.
    - `before_worker_boot` keeps the process from starting if it raises.
    - `on_end` is called again later if it raises.
    """

    may_span_waits = False
    """Set this to True if the middleware's hooks need not run when a handler waits.

    During a short wait, a worker can keep the handler in memory (the run cache), and then no hook
    runs. By default, a middleware disables the run cache if it overrides `before_run`, `wrap_run`,
    `after_run` or `on_suspend`. Every wait then ends the run, so that a transaction or a lock is
    not held while the task waits, and the handler is replayed.
    """
    _wraps_on_end = False
    """Whether this middleware's hooks also run around the built-in task that calls `on_end`."""

    def before_enqueue(self, task: OutgoingTask) -> None:
        """Runs in the producer before a task function is enqueued, including as part of a flow.

        It may edit the task, but cannot remove the headers that mask secrets and ask for `on_end`.

        Each enqueue hook runs once for each task, whether you use `delay`, `enqueue`, `run`,
        `enqueue_many`, `signal_with_start`, a flow or `ctx.spawn`. Building a flow or an item runs
        neither hook, and neither does a schedule or an enqueue by name. If you repeat a call with
        the same `id=` or idempotency key, both run again.

        The hooks of a spawned task run in a thread of the worker, and not again in a replay. Only a
        child that has to be sent again, because it was lost or was cancelled with its parent,
        passes `before_enqueue` a second time.

        For a map over the result of another task, `before_enqueue` runs once, with the arguments
        and options that the map's tasks share. `after_enqueue` runs for each of these tasks, in a
        worker that defines the task.

        With an async client, and in `delay_async`, both hooks run on your event loop. In a Django
        project, `delay_async` runs them through `sync_to_async` instead, so use it rather than an
        async client if the hooks need the ORM.
        """

    def after_enqueue(self, task: OutgoingTask, handle: Any) -> None:
        """Runs in the producer, once the task is stored. The task may already have run.

        The hook is not part of the write to Redis, so a process that is stopped at that moment
        never runs it. It does not run for a task that is rejected, or whose transaction is rolled
        back. If `enqueue_many` raises QueueFull, it has run for the tasks that were stored.

        Args:
            handle: The task's handle, with its `id`. If another task held its unique key, the
                handle refers to that task, and `created` is False.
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
        """Runs when a wait has ended the run; its handler will run again from its start.

        It also runs when a worker that shuts down hands the run over to another worker.
        """

    def on_error(self, ctx: Context, *, error: AttemptError, will_retry: bool) -> Any:
        """Runs when an attempt has raised or timed out, for reporting its exception.

        A task can also fail without an exception. Use `on_end` to learn of every failure.
        """

    def on_end(self, task: Task) -> Any:
        """Runs at least once after a task has succeeded, failed or been cancelled, for any reason.

        Any worker of the agent may call it, and a `def` runs in a thread. If it raises or takes
        more than five minutes, it is called again, for about three days.

        The hook must be idempotent. It is not called for an attempt that will be repeated, for the
        messages of listeners, or for tasks that judges run for a verdict. It runs as the task's
        tenant, so what it enqueues belongs to that tenant, but it does not wait for the tenant's
        limits.

        **What the task contains.** `args`, `result` and `error` are plain JSON, and the headers are
        in `spec.headers`. The hook can run long after the end, so take the end time from
        `since_ms`, in milliseconds since 1970. In a flow, arguments that come from other tasks are
        missing, and `args["$from"]` says where they come from. If you rewind a task before the hook
        has been called, a large result is missing from that call.

        Base your logic on `state`, because there are many values of `reason`. A failed task has
        `exception` or `timeout` after its last attempt, `expired` if it did not start within
        `expires`, `deadline` if it did not end within `total_timeout`, or `poison` if its process
        was killed too often. A cancelled task has `cancelled`, also after a purge, or
        `parent-failed` or `skipped` if its turn in a flow never came.

        **How it is called.** When a task ends, Redis adds a task named `coordq.on_end` to the queue
        `coordq.hooks` in the same atomic step. All workers of the agent serve that queue before
        their own. A call that raises is logged and retried at least every five minutes, and finally
        becomes a dead letter that you can requeue. The ended task stays in Redis until the hook has
        succeeded. `coordq list --queue coordq.hooks` shows the outstanding calls.

        So the hook costs more than one extra empty task for each of your tasks, even if it returns
        at once. If you run hundreds of short tasks a second, give them an agent without the hook,
        and watch their dead letters.

        **Adding and removing the hook.** coordq records at the enqueue whether a task needs the
        hook, and from which agent. Tasks that were enqueued before you added the hook get no call,
        and neither do tasks that are enqueued by name and end before any worker has declared them.

        After you remove the hook, drop the calls for older tasks with `coordq queue purge
        coordq.hooks`. That drops the calls of all agents, so if others still have the hook, cancel
        your agent's calls by their IDs instead. If you rename the agent, keep a worker with the old
        code until its tasks have ended. `coordq doctor` reports calls that no worker can take.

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
