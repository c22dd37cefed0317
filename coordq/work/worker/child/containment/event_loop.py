"""Runs an event loop so that handlers can neither stop it nor exhaust its default executor."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks, call_in_own_thread
from coordq.base.handler_state import current_workspace
from coordq.work.worker.child.containment.thread_pool import ThreadPool

DEFAULT_THREADS: Final = min(32, (os.cpu_count() or 1) + 4)
"""The number of threads in asyncio's own default executor."""


def run_until_done[T](
    loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T], *, threads: int = 0
) -> T:
    """Runs the loop until `work` has ended; returns its result, or raises its error.

    asyncio stops a loop when any task raises SystemExit or KeyboardInterrupt. This function
    restarts the loop in that case, and after `loop.stop()`, so that the error reaches the handler
    that awaits the task.

    Args:
        threads: How many threads the default executor gets, besides asyncio's usual number.
    """
    loop.set_default_executor(_DefaultExecutor(loop, DEFAULT_THREADS + threads))
    # asyncio looks up host names in that executor, so tasks that fill it would keep the worker from
    # connecting to Redis. uvloop has other threads for lookups.
    if isinstance(loop, asyncio.BaseEventLoop):
        loop.getaddrinfo = _look_up_host  # type: ignore[method-assign]
    main_task: asyncio.Future[T] | None = None

    def start() -> None:
        nonlocal main_task
        main_task = BackgroundTasks.start_awaited(work)
        main_task.add_done_callback(lambda _: loop.stop())

    loop.call_soon(start)
    while main_task is None or not main_task.done():
        with contextlib.suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
    return main_task.result()


async def _look_up_host(*args: Any, **kwargs: Any) -> Any:
    return await call_in_own_thread(socket.getaddrinfo, *args, **kwargs)


class _DefaultExecutor(ThreadPoolExecutor):
    """The executor for `asyncio.to_thread`, in which abandoned calls do not use up threads.

    With the standard executor, calls left behind by a few timed-out handlers could occupy all
    threads.

    It subclasses ThreadPoolExecutor only because asyncio requires that. Calls run in a
    `ThreadPool`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, threads: int) -> None:
        super().__init__()
        self._loop = loop
        self._pool = ThreadPool(threads)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002
        super().shutdown(wait, cancel_futures=cancel_futures)
        self._pool.close()

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        def guarded() -> T:
            try:
                return fn(*args, **kwargs)
            # Convert GeneratorExit to an ordinary error. If it were raised through the future, it
            # would close the coroutines that await the result.
            except GeneratorExit as error:
                raise RuntimeError(repr(error)) from error

        workspace = current_workspace.get()
        job = workspace.track_job(guarded) if workspace else guarded
        return asyncio.run_coroutine_threadsafe(self._pool.call(job), self._loop)
