"""Starts all of coordq's asyncio tasks and threads, so that their errors are always reported.

| Kind of work | Started with | If the work raises |
|---|---|---|
| A one-off job | `start` | The error is logged. |
| A restartable loop | `keep_running` | The error is logged, and the loop restarts. |
| Essential work that cannot restart | `start`, with `on_error` | The callback ends the process. |
| A task that the caller awaits | `start_awaited` | The error is raised in the caller. |
| A thread | `start_thread` | The error is logged. |
| A blocking call that is awaited | `call_in_own_thread` | The error is raised in the caller. |
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any, Final

RESTART_S: Final = 0.1
RESTART_MAX_S: Final = 10.0
_log = logging.getLogger("coordq")


class BackgroundTasks:
    """Keeps a reference to each asyncio task until the task ends, and reports task failures.

    Args:
        on_error: Called with the exception of a failed task. By default, the exception is logged.
    """

    def __init__(self, on_error: Callable[[BaseException], None] | None = None) -> None:
        self._on_error = on_error
        self._running: set[asyncio.Task[Any]] = set()

    def start[T](
        self, work: Coroutine[Any, Any, T], *, context: Context | None = None
    ) -> asyncio.Task[T]:
        """Runs a coroutine in a new asyncio task, which the caller does not need to await."""
        task = asyncio.create_task(work, context=context)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return task

    def keep_running(self, loop: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
        """Runs `loop()` until it returns or is cancelled. Logs errors and restarts the loop.

        The pause before a restart doubles from 0.1 s to 10 s while the loop keeps failing.
        """
        return self.start(_restart_after_errors(loop))

    @staticmethod
    def start_awaited[T](work: Awaitable[T]) -> asyncio.Future[T]:
        """Starts an asyncio task that the caller must keep and await. Its errors are not logged."""
        return asyncio.ensure_future(work)

    @staticmethod
    def start_thread(
        work: Callable[..., object], *args: object, name: str | None = None
    ) -> threading.Thread:
        """Calls `work(*args)` in a daemon thread, and logs any exception that it raises."""

        def run() -> None:
            try:
                work(*args)
            except Exception:  # noqa: BLE001 - nobody else would see it
                _log.exception("background thread %s failed", name or _name(work))

        thread = threading.Thread(target=run, name=name, daemon=True)
        thread.start()
        return thread

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is None:
            return
        if self._on_error is None:
            _log.error("background task %s failed", _name(task.get_coro()), exc_info=error)
        else:
            self._on_error(error)

    def __len__(self) -> int:
        """Returns the number of running asyncio tasks in this group."""
        return len(self._running)

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        """Iterates over this group's running asyncio tasks."""
        return iter(tuple(self._running))

    async def wait(self, timeout_s: float | None = None) -> None:
        """Waits until the asyncio tasks that are running now have ended, or the timeout expires."""
        if self._running:
            await asyncio.wait(tuple(self._running), timeout=timeout_s)

    def cancel(self) -> None:
        """Cancels all running asyncio tasks in this group."""
        for task in self:
            task.cancel()

    async def close(self) -> None:
        """Cancels this group's asyncio tasks, and waits until they have ended."""
        self.cancel()
        await self.wait()


def call_in_own_thread[T](
    function: Callable[..., T], /, *args: Any, **kwargs: Any
) -> asyncio.Future[T]:
    """Like `asyncio.to_thread`, but never waits in a pool that the application may have filled."""
    future: Future[T] = Future()

    def call() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001 - the caller gets it
                future.set_exception(error)

    BackgroundTasks.start_thread(copy_context().run, call, name="coordq-call")
    return asyncio.wrap_future(future)


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancels asyncio tasks, and waits until they have ended. Their errors are ignored."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Waits until the event is set or the timeout expires. Returns whether the event is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


async def _restart_after_errors(loop: Callable[[], Awaitable[object]]) -> None:
    now = asyncio.get_running_loop().time
    pause_s = RESTART_S
    while True:
        began = now()
        work = loop()
        try:
            await work
        except Exception:  # noqa: BLE001 - whatever it is, the loop is needed
            if now() - began > RESTART_MAX_S:
                pause_s = RESTART_S
            _log.exception("background task %s failed; it restarts in %g s", _name(work), pause_s)
        else:
            return
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, RESTART_MAX_S)


def _name(work: object) -> str:
    return getattr(work, "__qualname__", repr(work))
