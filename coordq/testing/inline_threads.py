"""Runs both the executor's event loop and its "thread pool" in the test's own thread.

The executor needs a running loop for timeouts and steps, even while a sync handler runs. So while
the test's thread makes a blocking call, a helper thread runs the loop. With Django, asgiref does
this switching instead, so that the async ORM also uses the test's database connection.
"""

from __future__ import annotations

import asyncio
import contextvars
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from queue import Empty
from typing import Any

from coordq.base.background_tasks import BackgroundTasks
from coordq.work.worker.child.containment.thread_pool import PoolJob, ReservedThread, ThreadPool

CallBlocking = Callable[[Callable[[], None]], Awaitable[None]]
"""A function through which async code runs a blocking call without stalling the event loop."""
type Work[T] = Callable[[InlinePool], Coroutine[Any, Any, T]]


def run_in_this_thread[T](work: Work[T]) -> T:
    """Runs `work` for a sync caller. Blocking calls run in the caller's thread."""
    if is_loop_running():
        return _run_beside_blocked_loop(work)
    if "django.db" in sys.modules:
        from asgiref.sync import async_to_sync

        from coordq.integrations.django.transactions import inside_callers_transactions

        with inside_callers_transactions():
            return async_to_sync(run_on_this_loop)(work)
    return _SharedThread().run(work)


async def run_on_this_loop[T](work: Work[T]) -> T:
    """Runs `work` for an async caller. Blocking calls use `to_thread` or `sync_to_async`."""
    if "django.db" not in sys.modules:
        return await work(InlinePool(asyncio.to_thread))
    from asgiref.sync import sync_to_async

    return await work(InlinePool(lambda call: sync_to_async(call)()))


def is_loop_running() -> bool:
    """Returns whether the calling thread runs an event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _run_beside_blocked_loop[T](work: Work[T]) -> T:
    """Runs `work` in a new thread, because a sync call is blocking the caller's event loop."""
    outcome: Future[T] = Future()
    # Give the new thread asgiref's current executor. `sync_to_async` then still runs Django ORM
    # calls in the thread that has the test's database connection.
    asgiref = sys.modules.get("asgiref.sync")
    sync_thread = asgiref and getattr(asgiref.AsyncToSync.executors, "current", None)

    def run() -> None:
        if asgiref and sync_thread:
            asgiref.AsyncToSync.executors.current = sync_thread
        try:
            outcome.set_result(asyncio.run(run_on_this_loop(work)))
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            outcome.set_exception(error)

    BackgroundTasks.start_thread(contextvars.copy_context().run, run, name="coordq:inline").join()
    return outcome.result()


class _SharedThread:
    """Alternates the calling thread between running an event loop and making blocking calls."""

    def __init__(self) -> None:
        self._requests: list[Callable[[], None]] = []

    def run[T](self, work: Work[T]) -> T:
        main: asyncio.Future[None] | None = None
        outcome: Future[T] = Future()

        async def run_work() -> None:
            try:
                outcome.set_result(await work(InlinePool(self._call_blocking)))
            except (KeyboardInterrupt, SystemExit) as error:  # These would abort the event loop.
                outcome.set_exception(error)

        def start() -> None:
            nonlocal main
            main = BackgroundTasks.start_awaited(run_work())
            main.add_done_callback(lambda _: loop.stop())

        # Pass `loop_factory`, so that the runner does not replace the thread's current event loop.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            loop = runner.get_loop()
            loop.call_soon(start)
            while main is None or not main.done():
                loop.run_forever()
                while self._requests:
                    self._lend_thread(loop, self._requests.pop(0))
            # Consume any pending `loop.stop()`, which would interrupt the runner's cleanup.
            loop.stop()
            loop.run_forever()
            main.result()
        return outcome.result()

    async def _call_blocking(self, call: Callable[[], None]) -> None:
        context = contextvars.copy_context()
        self._requests.append(lambda: context.run(call))
        asyncio.get_running_loop().stop()

    @staticmethod
    def _lend_thread(loop: asyncio.AbstractEventLoop, call: Callable[[], None]) -> None:
        has_returned = threading.Event()

        def keep_loop_running() -> None:
            while not has_returned.is_set():
                loop.run_forever()

        helper = BackgroundTasks.start_thread(keep_loop_running, name="coordq:inline")
        try:
            call()
        finally:
            has_returned.set()
            loop.call_soon_threadsafe(loop.stop)
            helper.join()


class InlinePool(ThreadPool):
    """A stand-in for the worker's thread pool that has no threads of its own.

    It borrows a single thread, normally the test's, and runs its queued calls there one at a time.
    """

    def __init__(self, call_blocking: CallBlocking) -> None:
        super().__init__(1)
        self._call_blocking = call_blocking
        self._borrowings = BackgroundTasks()
        self._thread_id: int | None = None

    def _queue_reserved(self, job: PoolJob, thread: ReservedThread) -> None:
        # Queue the job normally, although it asks for a reserved thread. This pool has only one
        # thread, so reserving it would block all other calls.
        self._queue(job)

    def _grow(self) -> None:
        if not self._live:
            self._live = 1
            asyncio.get_running_loop().call_soon(self._borrow_thread)

    def _borrow_thread(self) -> None:
        async def borrow() -> None:
            await self._call_blocking(self._run_queued)

        self._borrowings.start(borrow())

    def _run_queued(self) -> None:
        self._thread_id = threading.get_ident()
        while job := self._next():
            self._start_job(job)

    def _next(self) -> PoolJob | None:
        """Returns the next queued job. If there is none, marks the pool idle and returns None."""
        with self._lock:
            try:
                while (job := self._jobs.get_nowait()) is None:
                    pass  # None is not a job. It was only queued to wake up `wait_for`.
            except Empty:
                self._live = 0
                self._thread_id = None
                return None
            return job

    def wait_for[T](self, future: Future[T]) -> T:
        """Waits for a future, and runs the pool's queued calls in the meantime.

        The pool has only one thread. So a sync handler that waits for a step must run that step
        itself.
        """
        if threading.get_ident() == self._thread_id:
            future.add_done_callback(lambda _: self._jobs.put(None))
            while not future.done():
                if job := self._jobs.get():
                    self._start_job(job)
        return future.result()

    def close(self) -> None:
        """Does nothing, since this pool owns no threads."""
