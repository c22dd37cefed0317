"""Threads for blocking calls: sync handlers and sync providers of dependencies.

Unlike in a concurrent.futures pool, a thread that waits for other work, or whose call was
abandoned, does not count towards the limit. All threads are daemons, so none can keep the worker
from exiting.
"""

from __future__ import annotations

import asyncio
import contextvars
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final

from coordq.base import features
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.handler_state import blocking_call_hook
from coordq.work.worker.child.containment import forks
from coordq.work.worker.child.containment.process_exit import exit_fork

BLOCKED_S: Final = 0.1
"""How long a thread may wait for the event loop before it stops counting against the pool size."""


class PoolJob:
    """A call submitted to the thread pool.

    The call is skipped if `future` is cancelled before a thread starts it.
    """

    __slots__ = ("abandoned", "call", "ended", "future", "later_jobs", "loop", "started")

    def __init__(self, call: Callable[[], Any]) -> None:
        self.loop = asyncio.get_running_loop()
        self.future: asyncio.Future[Any] = self.loop.create_future()
        self.call = call
        self.started = False
        self.ended = False
        self.abandoned = False
        self.later_jobs: SimpleQueue[PoolJob | None] | None = None
        """The queue from which a `ReservedThread` takes its next jobs.

        Set only on its first job.
        """

    def result(self) -> Any:
        """Returns the call's result or raises its error. Call this once, after `future` is done."""
        result, errors = self.future.result()
        if not errors:
            return result
        # The error is passed in the future's result and raised here. With `set_exception`, a
        # GeneratorExit would close the coroutines that await the future.
        raise errors.pop()


class ReservedThread:
    """A pool thread that is dedicated to one run, from the run's first call until `release`."""

    def __init__(self) -> None:
        self.jobs: SimpleQueue[PoolJob | None] = SimpleQueue()
        self.last_job: PoolJob | None = None

    def release(self) -> None:
        """Gives the thread back to the pool, once its calls have returned."""
        self.jobs.put(None)


class ThreadPool:
    """Runs at most `limit` calls at a time and queues the rest. Use it from one event loop.

    Threads are woken one at a time: a thread that takes a job wakes the next if jobs are left. Jobs
    that block thus get a thread each, while a single thread works through a series of short ones.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._jobs: SimpleQueue[PoolJob | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._idle: list[SimpleQueue[None]] = []
        """The queue on which each idle thread sleeps. The one that worked last is woken first."""
        self._is_waking = False
        """Whether a thread was woken or started, and has not yet looked for a job."""
        self._is_closed = False
        self._live = 0
        self.abandoned = 0
        """How many threads run a call that nobody waits for any more."""
        self._blocked = 0
        """The number of threads waiting in `_make_room`, which do not count against `limit`."""
        self._results: dict[asyncio.AbstractEventLoop, list[tuple[PoolJob, Any, Any]]] = {}
        """Finished jobs with their results and errors, until delivered to their event loop."""

    async def call(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Calls a function in a thread. If the caller is cancelled, the call is abandoned."""
        job = self.submit(partial(fn, *args, **kwargs))
        try:
            await job.future
        except asyncio.CancelledError:
            self.abandon(job)
            raise
        return job.result()

    def submit(
        self, fn: Callable[..., Any], *args: Any, thread: ReservedThread | None = None
    ) -> PoolJob:
        """Queues a call, which gets the caller's context variables."""
        context = contextvars.copy_context()
        context.run(blocking_call_hook.set, self._make_room)
        job = PoolJob(partial(context.run, fn, *args))
        if thread is None:
            self._queue(job)
        else:
            self._queue_reserved(job, thread)
        return job

    def _queue(self, job: PoolJob) -> None:
        with self._lock:
            self._jobs.put(job)
            self._grow()

    def _queue_reserved(self, job: PoolJob, thread: ReservedThread) -> None:
        previous = thread.last_job
        if previous is None:
            job.later_jobs = thread.jobs
            self._queue(job)
        # The reserved thread is busy with an abandoned call that may never return, so run this job
        # in another thread.
        elif previous.abandoned and not previous.ended:
            self._queue(job)
            return
        else:
            thread.jobs.put(job)
        thread.last_job = job

    def _work_reserved(self, jobs: SimpleQueue[PoolJob | None]) -> None:
        while True:
            try:
                job = jobs.get(timeout=BLOCKED_S)
            # This thread is reserved for one run, which has sent it no further call. Stop counting
            # the thread against the pool size, because the run may be waiting for other work that
            # needs a thread.
            except Empty:
                with self._make_room():
                    job = jobs.get()
            if job is None:
                return
            self._start_job(job)

    def wait_for[T](self, future: Future[T]) -> T:
        """Blocks a handler's thread until the event loop has completed the future."""
        if wait([future], BLOCKED_S).done:
            return future.result()
        with blocking_call_hook.get()():
            return future.result()

    def adopt_thread(self) -> Callable[[], None]:
        """Adds an existing thread to the pool. The thread must call the returned function."""
        with self._lock:
            self._live += 1
        return partial(self._work, was_woken=False)

    @contextmanager
    def _make_room(self) -> Iterator[None]:
        """Stops counting the calling thread against the pool's size while it waits.

        Otherwise a full pool would deadlock if the thread waited for a call that is still queued.
        """
        with self._lock:
            self._blocked += 1
            if not self._jobs.empty():
                self._grow()
        try:
            yield
        finally:
            with self._lock:
                self._blocked -= 1

    def _grow(self) -> None:
        """Wakes or starts a thread, unless one is on its way. The caller must hold the lock."""
        if self._is_waking:
            return
        if self._idle:
            self._idle.pop().put(None)
            self._is_waking = True
        elif self._live < self.limit + self.abandoned + self._blocked:
            BackgroundTasks.start_thread(self._work, name=f"coordq-{self._live + 1}")
            self._live += 1
            self._is_waking = True

    def abandon(self, job: PoolJob) -> None:
        """Discards a call's result.

        If the call is still running, its thread stops counting against the pool size.
        """
        job.future.cancel()
        with self._lock:
            if job.abandoned or job.ended or not job.started:
                return
            job.abandoned = True
            self.abandoned += 1
            if not self._jobs.empty():
                self._grow()

    def _work(self, *, was_woken: bool = True) -> None:
        """Runs jobs in this thread until the pool is closed or has too many threads."""
        alarm: SimpleQueue[None] = SimpleQueue()
        while job := self._wait_for_job(alarm, was_woken=was_woken):
            self._start_job(job)
            if job.later_jobs is not None:
                self._work_reserved(job.later_jobs)
            del job  # Otherwise an idle thread would keep its last result in memory.
            was_woken = False
        if "django.db" in sys.modules:
            with features.loading:
                from coordq.integrations.django.database import close_connections
            close_connections()

    def _wait_for_job(self, alarm: SimpleQueue[None], *, was_woken: bool) -> PoolJob | None:
        """Returns the next job, or None if this thread has to leave the pool."""
        while True:
            with self._lock:
                if was_woken:
                    self._is_waking = False
                is_over_limit = self._live > self.limit + self.abandoned + self._blocked
                is_spare = is_over_limit and not was_woken
                job = None if is_spare or self._jobs.empty() else self._jobs.get_nowait()
                must_leave = is_spare or (job is None and self._is_closed)
                if must_leave:
                    self._live -= 1
                if not self._is_waking and not self._jobs.empty():
                    # If the system allows no further thread, the jobs wait for the existing ones.
                    with suppress(RuntimeError):
                        self._grow()
                if job or must_leave:
                    return job
                self._idle.append(alarm)
            alarm.get()
            was_woken = True

    def _start_job(self, job: PoolJob) -> None:
        """Runs a job in this thread, unless its caller has stopped waiting for it."""
        with self._lock:
            job.started = not job.future.cancelled()
        if job.started:
            self._run_job(job)
        del job.call  # Break a possible reference cycle, which would keep the arguments in memory.

    def _run_job(self, job: PoolJob) -> None:
        result: Any = None
        # The error's traceback refers to this frame and the job. Keeping the error in a list lets
        # the caller break that reference cycle by emptying the list.
        errors: list[BaseException] = []
        try:
            if "django.db" in sys.modules:
                with features.loading:
                    from coordq.integrations.django.database import call_in_thread
                result = call_in_thread(job.call)
            else:
                result = job.call()
        except StopIteration as stop:  # A coroutine cannot raise StopIteration.
            errors.append(RuntimeError(repr(stop)))
        except BaseException as raised:  # noqa: BLE001 - it is raised where the call is awaited
            errors.append(raised)
        if forks.is_fork:
            exit_fork(errors[0] if errors else None)
        with self._lock:
            job.ended = True
            if job.abandoned:
                self.abandoned -= 1
            is_first = job.loop not in self._results
            self._results.setdefault(job.loop, []).append((job, result, errors))
        # Wake the event loop only for the first pending result, because waking it is slow. That
        # wake-up also delivers any results that arrive in the meantime.
        if is_first:
            with suppress(RuntimeError):  # the thread has outlived the event loop
                job.loop.call_soon_threadsafe(self._deliver_results, job.loop)

    def _deliver_results(self, loop: asyncio.AbstractEventLoop) -> None:
        with self._lock:
            results = self._results.pop(loop)
        for job, result, errors in results:
            if job.future.done():
                errors.clear()
            else:
                job.future.set_result((result, errors))

    def close(self) -> None:
        """Tells the threads to exit. Stuck threads end with the process."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop().put(None)
