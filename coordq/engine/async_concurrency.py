"""Concurrency primitives for async code.

The sync modules that are generated from async modules use `sync_concurrency.py` instead.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from concurrent.futures import Future
from typing import Any

from coordq.engine.loop_local import LoopLocal
from coordq.errors import ClientClosed

per_loop = LoopLocal
sleep = asyncio.sleep
time_limit = asyncio.timeout
run_in_thread = asyncio.to_thread
Lock = asyncio.Lock
lock_scope = asyncio.get_running_loop
"""Returns the scope in which a `Lock` is valid, which is the running event loop."""


async def wait_until_done(future: Future[Any], timeout_s: float) -> None:
    """Waits a limited time for another thread's future, and ignores its outcome."""
    await asyncio.wait([asyncio.wrap_future(future)], timeout=timeout_s)


async def result_of[R](future: Future[R]) -> R:
    """Awaits another thread's future, and propagates cancellation to it.

    Raises ClientClosed if the future was cancelled but the caller was not.
    """
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task and task.cancelling():
            raise  # The caller itself was cancelled.
        raise ClientClosed("The client was closed during the call.") from None


class AsyncSingleFlight:
    """Lets the coroutines that ask for the same thing at the same time share one request."""

    def __init__(self) -> None:
        self._running: dict[tuple[object, Hashable], tuple[asyncio.Event, Future[Any]]] = {}

    async def run[R](self, key: Hashable, request: Callable[[], Awaitable[R]]) -> R:
        """Runs `request`, or shares the result of an in-flight request with the same key."""
        flight = asyncio.get_running_loop(), key
        outcome: Future[R]
        while running := self._running.get(flight):
            ended, outcome = running
            await ended.wait()
            if outcome.done():  # If the shared request was cancelled, loop and try again.
                return outcome.result()
        ended, outcome = self._running[flight] = asyncio.Event(), Future()
        try:
            outcome.set_result(await request())
        except Exception as error:  # noqa: BLE001 - raised for every caller
            outcome.set_exception(error)
        finally:
            del self._running[flight]
            ended.set()
        return outcome.result()

    async def wait(self) -> None:
        """Waits until this loop's in-flight requests have ended and their callers have resumed."""
        for (loop, _), (ended, _) in list(self._running.items()):
            if loop is asyncio.get_running_loop():
                await ended.wait()
        await asyncio.sleep(0)  # Let the callers that were just woken run first.
