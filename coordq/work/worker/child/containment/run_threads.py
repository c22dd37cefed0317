"""Keeps a run open until the calls that it has started in threads have returned.

Cancelling a coroutine does not stop the thread that it awaits. If the run ended at that point,
another task could take its slot, permits and unique key while the thread was still running. So the
run waits for the thread. After `STUCK_AFTER_S`, the run counts as *stuck*, and `stuck_runs.py` ends
the whole process.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import sys
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.base.handler_state import current_claims
from coordq.base.import_hooks import when_imported
from coordq.work.worker.child.containment.thread_pool import PoolJob, ReservedThread, ThreadPool
from coordq.work.worker.child.running.execution import Execution
from coordq.work.worker.child.running.stop_reasons import SHUTDOWN

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim

STUCK_AFTER_S: Final = 3.0
"""How long a thread may keep running after its run should have ended, before it counts as stuck."""
NOTICE_S: Final = 1.0
"""How long a stopped run's thread has to return before the run's subprocesses are terminated."""
POLL_S: Final = 0.01
ANYIO_THREADS: Final = 40
"""AnyIO's default limit of threads, which applies to Pydantic AI's sync tools, for example."""

_current: Final[ContextVar[RunThreads | None]] = ContextVar("coordq_threads", default=None)
_log: Final = logging.getLogger("coordq.worker")


class _ThreadCall:
    """A function call that runs in a thread. It is listed in `unfinished` until it returns."""

    __slots__ = ("_unfinished", "executor", "future", "in_other_process", "job", "thread_id")

    def __init__(self, unfinished: set[_ThreadCall], executor: object) -> None:
        self._unfinished = unfinished
        self.future: asyncio.Future[Any] | None = None
        """The future that the handler awaits."""
        self.executor = executor
        """The pool that runs the call, or None for the event loop's default executor."""
        self.job: PoolJob | None = None
        """The job in the worker's thread pool, or None if the call uses another pool."""
        self.thread_id: int | None = None
        """The ID of the thread that runs the call, or None until the call starts."""
        self.in_other_process = False
        unfinished.add(self)

    def follow(self, future: Future[Any]) -> asyncio.Future[Any]:
        """Tracks a call that runs in a process pool, by watching its future.

        A call in a thread is tracked by wrapping it in `self.run`. That does not work here, because
        the wrapper cannot be sent to another process.
        """
        self.in_other_process = True
        future.add_done_callback(lambda _: self._unfinished.discard(self))
        self.future = asyncio.wrap_future(future)
        return self.future

    def run(self, fn: Callable[..., Any], *args: Any) -> Any:
        """Makes the call in the current thread."""
        # Set `thread_id` before checking for cancellation. If the call is cancelled concurrently,
        # this order guarantees that either the event loop sees that the call has started, or this
        # thread sees the cancellation.
        self.thread_id = threading.get_ident()
        try:
            return None if self.is_cancelled else fn(*args)
        # Convert StopIteration to an ordinary error. An asyncio future rejects StopIteration, so
        # the caller would wait forever.
        except StopIteration as stop:
            raise RuntimeError(repr(stop)) from stop
        finally:
            self._unfinished.discard(self)

    @property
    def is_cancelled(self) -> bool:
        """Whether the caller has stopped waiting for this call."""
        return self.future is not None and self.future.cancelled()

    def holds_up(self, run: Execution) -> bool:
        """Returns whether the run has to wait for this call before it may end."""
        if self.is_cancelled and self.thread_id is None and not self.in_other_process:
            return False  # The call was cancelled before it started.
        if self.job is not None:
            return True
        # This is a `run_in_executor` call. Wait for it only if it was cancelled and the run was
        # stopped. Cancellation alone is not enough, because handlers also abandon calls on purpose,
        # for example with `asyncio.wait_for`.
        return self.is_cancelled and run.reason is not None


class RunThreads:
    """Starts and tracks the calls that an executor's runs make in threads.

    Args:
        runs: The executor's current runs, by claim key.
    """

    def __init__(self, pool: ThreadPool, runs: Mapping[str, Execution]) -> None:
        self._pool = pool
        self.wait_in_thread = pool.wait_for
        self._runs = runs
        self.calls: dict[str, set[_ThreadCall]] = {}
        """The unfinished calls, by claim key. A batch uses its first task's claim key."""
        self._stuck: dict[Execution, Sequence[CurrentClaim]] = {}
        """Maps each run whose thread refuses to stop to its claims. Only a batch has several."""
        self._waits_for_threads = True
        self.waits_only_for_clean_up = False
        """Whether a run may end while its threads still run, unless they may be cleaning up.

        An isolated process sets this. That is safe because the whole process is killed before the
        task's outcome is committed, so its threads cannot outlive the claim.
        """

    # -- Starting calls in threads -----------------------------------------------------------------

    def call(
        self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Coroutine[Any, Any, Any]:
        """Calls a sync handler, step or dependency in any thread of the worker's pool."""
        return self.call_in(None, fn, *args, **kwargs)

    async def call_in(
        self, thread: ReservedThread | None, fn: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Calls a function in the reserved thread, or in any pool thread if `thread` is None."""
        run = self._current_run()
        if run is None:
            return await self._pool.call(fn, *args, **kwargs)
        job = self._submit(run, partial(fn, *args, **kwargs), thread)
        try:
            await job.future
        except asyncio.CancelledError:
            # The handler has cancelled only this call, and keeps running. Stop counting the call's
            # thread against the pool size, because the handler may need another thread.
            if run.reason is None:
                self._pool.abandon(job)
            raise
        return job.result()

    async def call_handler(self, run: Execution, arguments: Mapping[str, Any]) -> Any:
        """Calls a sync handler that needs no context.

        If the run is stopped, this still waits for the handler's thread.
        """
        job = self._submit(run, partial(run.handler.call, **arguments))
        try:
            await job.future
        except asyncio.CancelledError:
            await self.wait(run)
            raise
        value = job.result()
        # Await the result if necessary. A function that looks sync may return a coroutine, as a
        # sync decorator around an async function does.
        return await value if inspect.isawaitable(value) else value

    def of_handler(self, run: Execution) -> threading.Thread | None:
        """Returns the thread in which `call_handler` is running a sync handler, or None.

        Call this only before the handler has started any step. Afterwards, it may return a step's
        thread by mistake.
        """
        thread_ids = {call.thread_id for call in self._unfinished_calls(run.claim.key)}
        return next((one for one in threading.enumerate() if one.ident in thread_ids), None)

    def _submit(
        self, run: Execution, fn: Callable[[], Any], thread: ReservedThread | None = None
    ) -> PoolJob:
        if run.timeout_ms and not run.handler.is_async and run.handler.batch is None:
            # Pause the run's timeout until it gets a thread. With fewer threads than slots, a task
            # could otherwise time out on every attempt without ever starting.
            run.pause_timeout()
            fn = partial(_call_with_timeout_resumed, run, fn)
        call = self._new_call(run, self._pool)
        job = call.job = self._pool.submit(call.run, fn, thread=thread)
        call.future = job.future
        return job

    def watch_loop(self) -> None:
        """Patches the event loop's `run_in_executor` so that its calls are tracked.

        This covers `asyncio.to_thread` and `sync_to_async`.
        """
        loop = asyncio.get_running_loop()
        original = loop.run_in_executor

        def run_in_executor(executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
            run = self._current_run()
            if run is not None and _is_process_pool(executor):
                submitted = executor.submit(func, *args)
                return self._new_call(run, executor).follow(submitted)
            if run is None or not isinstance(executor, ThreadPoolExecutor | None):
                return original(executor, func, *args)
            call = self._new_call(run, executor)
            call.future = original(executor, call.run, func, *args)
            return call.future

        loop.run_in_executor = run_in_executor  # type: ignore[assignment]
        _current.set(self)
        when_imported("anyio.to_thread", _watch_anyio)

    async def call_with_anyio(
        self, run_sync: Callable[..., Awaitable[Any]], func: Any, *args: Any, **options: Any
    ) -> Any:
        """Tracks a call of `anyio.to_thread.run_sync`, and lets AnyIO use enough threads."""
        run = self._current_run()
        # Track only calls from async handlers. In a sync handler, AnyIO does not run on the
        # worker's event loop.
        if run is None or not run.handler.is_async:
            return await run_sync(func, *args, **options)
        limiter = sys.modules["anyio.to_thread"].current_default_thread_limiter()
        if limiter.total_tokens == ANYIO_THREADS:  # The application has not chosen a number.
            limiter.total_tokens = max(ANYIO_THREADS, self._pool.limit)
        call = self._new_call(run, run_sync)
        call.future = asyncio.get_running_loop().create_future()
        try:
            return await run_sync(call.run, func, *args, **options)
        except asyncio.CancelledError:
            call.future.cancel()
            raise

    def _current_run(self) -> Execution | None:
        claims = current_claims.get()
        if not claims or not self._waits_for_threads:
            return None
        return self._runs.get(claims[0].key)

    def _new_call(self, run: Execution, executor: object) -> _ThreadCall:
        return _ThreadCall(self.calls.setdefault(run.claim.key, set()), executor)

    # -- Waiting for calls in threads --------------------------------------------------------------

    async def wait(self, run: Execution) -> None:
        """Waits until a run's threads have returned, or until `stop_waiting` is called."""
        if not self._calls_holding_up(run):
            return
        stuck_at = clock.monotonic() + STUCK_AFTER_S
        unblock_at = clock.monotonic() + NOTICE_S
        try:
            with run.no_repeated_cancellation():
                while self._waits_for_threads and self._calls_holding_up(run):
                    if self.waits_only_for_clean_up:
                        if not run.may_clean_up:
                            self.stop_waiting()
                    elif run.clean_up_left_s():
                        stuck_at = clock.monotonic() + STUCK_AFTER_S
                        self._stuck.pop(run, None)
                    elif run.must_end_subprocesses and clock.monotonic() >= unblock_at:
                        is_first = not run.subprocesses.has_ended_any
                        await run.subprocesses.end()
                        unblock_at = clock.monotonic() + NOTICE_S
                        # If the run's subprocesses have just been killed, give the thread more time
                        # before it counts as stuck. It may have been waiting for one of them.
                        if is_first and run.subprocesses.has_ended_any:
                            stuck_at = clock.monotonic() + STUCK_AFTER_S
                    elif run not in self._stuck and clock.monotonic() >= stuck_at:
                        self._mark_stuck(run)
                    await asyncio.sleep(POLL_S)
        finally:
            self._stuck.pop(run, None)

    def _unfinished_calls(self, key: str) -> set[_ThreadCall]:
        # Copy the set, because other threads remove their calls at any time.
        return self.calls.get(key, set()).copy()

    def _calls_holding_up(self, run: Execution) -> list[_ThreadCall]:
        return [call for call in self._unfinished_calls(run.claim.key) if call.holds_up(run)]

    def _mark_stuck(self, run: Execution) -> None:
        self._stuck[run] = current_claims.get()
        if run.reason == SHUTDOWN:  # A shutdown is not the handler's fault, so do not warn.
            _log.info("%s is still running in its thread, which ends with this process", run)
            return
        _log.warning(
            "%s is stuck: it should have ended %g s ago (%s), but its thread is still running. "
            "It keeps its slot until the thread has stopped. Call ctx.raise_if_cancelled() in long "
            "loops, and give blocking calls a timeout",
            run,
            STUCK_AFTER_S,
            run.reason or "its handler has ended",
        )

    def stuck_keys(self) -> set[str]:
        """Returns the claim keys of the runs whose thread or async handler refuses to stop."""
        keys = {claim.key for claims in self._stuck.values() for claim in claims}
        keys.update(key for key, run in self._runs.items() if run.ignores_cancellation)
        return keys

    def blocked_keys(self) -> set[str]:
        """Returns the claim keys of the runs that cannot make progress.

        These are the stuck runs, which could not be stopped, and the runs that wait for a thread
        pool whose threads are all stuck.
        """
        stuck_calls = [call for run in self._stuck for call in self._calls_holding_up(run)]
        taken = Counter(one.executor for one in stuck_calls if not (one.job and one.job.abandoned))
        full = [executor for executor, amount in taken.items() if amount >= _size_of(executor)]
        blocked = self.stuck_keys()
        for key in self.calls:
            queued = (call for call in self._unfinished_calls(key) if call.thread_id is None)
            if any(call.executor in full and not call.is_cancelled for call in queued):
                blocked.add(key)
        return blocked

    # -- Interrupting threads before the process exits ---------------------------------------------

    def interrupt(self) -> bool:
        """Raises CancelledError in every thread that keeps a run from ending.

        Returns whether there was anything to interrupt.

        The process must exit afterwards. The exception can be raised at any line of Python code, so
        it may leave a lock held forever.
        """
        calls = [call for run in self._runs.values() for call in self._calls_holding_up(run)]
        for call in calls:
            if call.thread_id is not None:
                _raise_in_thread(call.thread_id, asyncio.CancelledError)
        return bool(calls)

    def stop_waiting(self) -> None:
        """Stops waiting for threads, so that runs can end while their threads are still running."""
        self._waits_for_threads = False
        for key in self.calls:
            for call in self._unfinished_calls(key):
                if call.job is not None:
                    # Make room in the pool, because closing the run's dependencies may need a
                    # thread.
                    self._pool.abandon(call.job)


def _watch_anyio(to_thread: Any) -> None:
    """Tracks calls in AnyIO's own threads, which Starlette's `run_in_threadpool` also uses."""
    original = to_thread.run_sync

    @wraps(original)
    async def run_sync(*args: Any, **options: Any) -> Any:
        if threads := _current.get():
            return await threads.call_with_anyio(original, *args, **options)
        return await original(*args, **options)

    to_thread.run_sync = run_sync


def _size_of(executor: object) -> int:
    """Returns how many calls a pool runs at a time."""
    if isinstance(executor, ThreadPool):
        return executor.limit
    cpus = getattr(os, "process_cpu_count", os.cpu_count)() or 1
    default_size = min(32, cpus + 4)  # This is the documented default of ThreadPoolExecutor.
    return getattr(executor, "_max_workers", default_size)


def _is_process_pool(executor: object) -> bool:
    # Look the module up instead of importing it, which would slow down startup. If it has not been
    # imported, `executor` cannot be a process pool.
    module = sys.modules.get("concurrent.futures.process")
    return isinstance(executor, getattr(module, "ProcessPoolExecutor", ()))


def _call_with_timeout_resumed(run: Execution, fn: Callable[[], Any]) -> Any:
    run.resume_timeout()
    return fn()


def _raise_in_thread(thread_id: int, error: type[BaseException]) -> None:
    # Some Python builds lack ctypes or this C function.
    with suppress(ImportError, AttributeError):
        import ctypes

        set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc
        set_exception(ctypes.c_ulong(thread_id), ctypes.py_object(error))
