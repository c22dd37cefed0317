"""Runs async logic for sync callers, on an event loop in a lazily started thread."""

from __future__ import annotations

import asyncio
import selectors
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from coordq.base.background_tasks import BackgroundTasks, call_in_own_thread
from coordq.base.clock import monotonic
from coordq.base.process_local import ProcessLocal
from coordq.engine.sync_concurrency import result_of
from coordq.errors import ClientClosed

STOP_LATER_S: Final = 3.0
"""How long a client's event loop keeps running if the client is discarded without `close`.

The delay gives the loop's `LoopLocal` values time to close.
"""


class _EventLoop(asyncio.SelectorEventLoop):
    """An event loop that runs each blocking call, such as a DNS lookup, in a new thread.

    asyncio's default thread pool rejects work once the main thread has returned. That would break
    other threads that are still using the client.
    """

    def time(self) -> float:
        return monotonic()  # freezegun cannot stop this clock.

    def run_in_executor[R](
        self, executor: Any, func: Callable[..., R], *args: object
    ) -> asyncio.Future[R]:
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        return call_in_own_thread(func, *args)


class _AsyncioState(NamedTuple):
    """What asyncio keeps for each OS thread."""

    loop: asyncio.AbstractEventLoop | None
    task: asyncio.Task[Any] | None
    generator_hooks: tuple[Any, Any]

    def swap_in(self) -> _AsyncioState:
        """Makes this the thread's state, and returns the state that it replaces."""
        swap_task = asyncio.tasks._swap_current_task  # type: ignore[attr-defined]  # noqa: SLF001
        loop = asyncio._get_running_loop()  # noqa: SLF001 - documented for event loops
        # A task can only be swapped while its loop counts as the running one.
        task = None if loop is None else swap_task(loop, None)
        replaced = _AsyncioState(loop, task, sys.get_asyncgen_hooks())
        asyncio._set_running_loop(self.loop)  # noqa: SLF001
        if self.task is not None:
            swap_task(self.loop, self.task)
        sys.set_asyncgen_hooks(*self.generator_hooks)
        return replaced


_hidden: Final[weakref.WeakKeyDictionary[Any, _AsyncioState]] = weakref.WeakKeyDictionary()
"""The asyncio state to swap in, for each greenlet that runs a loop.

asyncio keeps this state per thread, so other greenlets would see a loop that one greenlet runs. To
hide the loop from them, the state is swapped whenever its greenlet is entered or left.
"""
_traced_hubs: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def _keep_loop_in_greenlet() -> None:
    """Hides this thread's event loop from other greenlets under gevent or eventlet.

    asyncio tracks one running loop and task per OS thread. If other greenlets saw these, they could
    not run their own, and Django would reject their queries as coming from async code.
    """
    greenlet = sys.modules.get("greenlet")
    if greenlet is None:
        return
    hub = greenlet.getcurrent().parent
    if hub is None:
        return  # This is a real OS thread and not a greenlet, so there is nothing to hide.

    def swap(event: str, origin_and_target: tuple[Any, Any]) -> None:
        """Swaps the thread's asyncio state when a greenlet that runs a loop is entered or left."""
        for loop_greenlet in filter(_hidden.__contains__, origin_and_target):
            _hidden[loop_greenlet] = _hidden[loop_greenlet].swap_in()
        if previous is not None:
            previous(event, origin_and_target)

    _hidden[greenlet.getcurrent()] = _AsyncioState(None, None, sys.get_asyncgen_hooks())
    if hub not in _traced_hubs:
        _traced_hubs.add(hub)
        previous = greenlet.settrace(swap)


class LoopThread:
    """An event loop in a daemon thread of one process."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # Reentrant, since a signal handler may use the client.
        self._running: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None
        self._stop = asyncio.Event()
        self._is_closed = False

    def submit[R](self, work: Callable[[], Awaitable[R]]) -> Future[R]:
        """Starts `work()` on the loop. Raises ClientClosed."""
        with self._lock:
            if self._is_closed:
                raise ClientClosed("The client is closed. Connect again.")
            if self._running is None:
                # Use poll instead of epoll, because a forked child would share our epoll set and
                # could remove our sockets from it. Fall back to select under eventlet, which
                # removes PollSelector.
                selector = getattr(selectors, "PollSelector", selectors.SelectSelector)
                loop = _EventLoop(selector())
                thread = BackgroundTasks.start_thread(self._serve, loop, name="coordq-loop")
                self._running = loop, thread
            running_loop, _ = self._running
            return asyncio.run_coroutine_threadsafe(_call(work), running_loop)

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        _keep_loop_in_greenlet()
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(self._stop.wait())

    def close(self, clean_up: Callable[[], Awaitable[object]]) -> None:
        """Runs `clean_up()` if the loop was started, cancels its tasks, and ends the thread."""
        with self._lock:
            running = self._running
            self._running = None
            self._is_closed = True
        if running is None:
            return
        loop, thread = running
        try:
            asyncio.run_coroutine_threadsafe(_call(clean_up), loop).result()
        finally:
            loop.call_soon_threadsafe(self._stop.set)
        thread.join()

    def stop_later(self) -> None:
        """Schedules the loop's thread to stop after STOP_LATER_S.

        This method neither waits nor takes a lock, so it is safe to call from a finalizer.
        """
        if self._running is not None:
            loop, _ = self._running
            loop.call_soon_threadsafe(loop.call_later, STOP_LATER_S, self._stop.set)


def _stop_unclosed(thread: ProcessLocal[LoopThread]) -> None:
    thread.get().stop_later()


async def _call[R](work: Callable[[], Awaitable[R]]) -> R:
    return await work()


class LoopRunner:
    """Lets any thread wait for a coroutine. A forked process gets a loop of its own."""

    def __init__(self) -> None:
        self._thread = ProcessLocal(LoopThread)
        weakref.finalize(self, _stop_unclosed, self._thread).atexit = False

    def run[R](self, work: Callable[[], Awaitable[R]]) -> R:
        """Returns the result of `work()`; Ctrl-C cancels it. Raises ClientClosed."""
        return result_of(self._thread.get().submit(work))

    def close(self, clean_up: Callable[[], Awaitable[object]]) -> None:
        """Rejects further work. If the loop was started, runs `clean_up()` and ends the thread."""
        self._thread.get().close(clean_up)
