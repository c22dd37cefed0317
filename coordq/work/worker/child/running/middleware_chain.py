"""Calls handlers inside their middleware and dependencies: middleware is the outermost layer."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from coordq.base.durations import format_duration
from coordq.work.handlers import run_control
from coordq.work.handlers.context import Context
from coordq.work.handlers.injection import DependencyContainer
from coordq.work.replay.inspection.loop_watch import LoopWatch
from coordq.work.tasks.control_exceptions import ContinuedAsNew, ControlException
from coordq.work.worker.child.containment.run_threads import RunThreads
from coordq.work.worker.child.containment.thread_pool import ReservedThread
from coordq.work.worker.child.running.execution import Execution

if TYPE_CHECKING:
    from coordq.work.handlers.middleware import Hooks

_log: Final = logging.getLogger("coordq.worker")


class MiddlewareChain:
    """Calls the handlers of one executor with their middleware and dependencies.

    Args:
        grace_s: How long hooks and the closing of dependencies may take.
    """

    def __init__(self, threads: RunThreads, *, grace_s: float) -> None:
        self._threads = threads
        self._resources = DependencyContainer(threads.call)
        self._grace_s = grace_s

    async def close(self) -> None:
        """Closes the dependencies that live as long as the worker."""
        await self._resources.close(self._grace_s)

    async def notify(self, hooks: Hooks, name: str, *args: Any, **kwargs: Any) -> None:
        """Calls a hook with a timeout. Errors and timeouts are logged instead of raised."""
        try:
            async with asyncio.timeout(self._grace_s):
                await hooks.notify(name, *args, **kwargs)
        except TimeoutError:
            limit = format_duration(self._grace_s * 1000)
            _log.error("%s took longer than %s: cancelled", name, limit)

    def call(self, run: Execution, ctx: Context, arguments: dict[str, Any]) -> Awaitable[Any]:
        """Calls the handler inside its middleware, and propagates any exception."""
        # Skip the middleware and dependency layers where possible, because each adds the overhead
        # of a coroutine.
        if run.handler.hooks.has_run_hooks:
            return self._with_hooks(run, ctx, arguments)
        if run.handler.signature.dependency_graph.calls:
            return self._with_dependencies(run, ctx, arguments)
        return self._call_handler(run, ctx, arguments, thread=None)

    async def _with_hooks(self, run: Execution, ctx: Context, arguments: dict[str, Any]) -> Any:
        hooks = run.handler.hooks
        try:
            await hooks.call("before_run", ctx, arguments)
        except ControlException as signal:
            run.mark_ended()
            await self.notify(hooks, "after_skip", ctx, signal)
            raise

        async def inside() -> Any:
            # Make the run stoppable again. A `wrap_run` hook may call the handler more than once,
            # and an earlier call will have marked the run as ended.
            run.reopen()
            return await self._with_dependencies(run, ctx, arguments)

        try:
            result = await hooks.wrap(ctx, inside)()
        except BaseException as error:
            run.mark_ended()
            await self.notify(hooks, "after_run", ctx, error=error)
            raise
        run.mark_ended()
        await self.notify(hooks, "after_run", ctx, result=result)
        return result

    async def _with_dependencies(
        self, run: Execution, ctx: Context, arguments: dict[str, Any]
    ) -> Any:
        graph = run.handler.signature.dependency_graph
        if not graph.calls:
            return await self._call_handler(run, ctx, arguments, thread=None)
        # Run a sync handler and its dependencies in the same thread. A database session or
        # transaction may work only in the thread that opened it.
        thread = None if run.handler.is_async else ReservedThread()
        in_thread = partial(self._threads.call_in, thread)
        stack = AsyncExitStack()
        try:
            run.phase = "dependency"
            dependencies = await self._resources.open_all(graph, ctx, stack, in_thread)
            run.phase = "exception"
            value = await self._call_handler(run, ctx, {**arguments, **dependencies}, thread)
        except BaseException as error:
            await self._close_dependencies(run, stack, error)
            raise
        else:
            run.phase = "dependency"
            await self._close_dependencies(run, stack, None)
            return value
        finally:
            if thread is not None:
                thread.release()

    async def _close_dependencies(
        self, run: Execution, stack: AsyncExitStack, error: BaseException | None
    ) -> None:
        """Closes the task's dependencies. An error while closing fails a successful run.

        For example, closing may commit a database transaction, and the task must not succeed if
        that commit fails.
        """
        run.mark_ended()
        error_type = type(error) if error else None
        trace = error.__traceback__ if error is not None else None
        try:
            async with asyncio.timeout(self._grace_s):
                await stack.__aexit__(error_type, error, trace)
        except Exception as close_error:
            if error is None:
                raise
            if close_error is not error:
                _log.warning("task %s: closing a dependency failed: %r", run.claim.id, close_error)

    async def _call_handler(
        self, run: Execution, ctx: Context, arguments: dict[str, Any], thread: ReservedThread | None
    ) -> Any:
        """Calls the handler, and raises `Suspended` again if the handler has caught it."""
        try:
            value = await self._call(run, ctx, arguments, thread)
            await run_control.check_all_awaited(ctx)
        except asyncio.CancelledError:
            # Wait for clean-up steps and threads before re-raising. The exception closes the
            # dependencies and middleware, which a thread may still be using.
            await run.wait_for_clean_up()
            await self._threads.wait(run)
            raise
        except Exception as error:
            # If there are middleware hooks, keep `ctx` usable after the error. A hook may still use
            # `ctx`, or call the handler again.
            await run_control.on_error(ctx, error, reopen=run.handler.hooks.has_run_hooks)
            wait = run_control.stop_reason(ctx)
            if wait is None:
                raise
            raise wait from error  # The handler caught `Suspended` and raised another error.
        wait = run_control.stop_reason(ctx)
        if wait is not None:
            raise wait from RuntimeError("the handler caught it, and returned")
        return value

    async def _call(
        self, run: Execution, ctx: Context, arguments: dict[str, Any], thread: ReservedThread | None
    ) -> Any:
        handler = run.handler
        positional = (ctx,) if handler.signature.shape.wants_context else ()
        try:
            if handler.is_async:
                with LoopWatch():
                    return await handler.call(*positional, **arguments)
            call = partial(handler.call, *positional, **arguments)
            value = await self._threads.call_in(thread, run_control.call_sync, ctx, call)
            return await value if inspect.isawaitable(value) else value
        except (ContinuedAsNew, BaseExceptionGroup) as error:
            # Treat continue_as_new as a normal return, so that dependencies commit their
            # transactions.
            await run_control.on_continue(ctx, error)
            return None
