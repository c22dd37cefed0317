"""What an event loop does differently from a thread: sleep, limit a wait, run blocking code."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from concurrent.futures import Future
from typing import Any, TypeVar

from coordq.engine.loop_local import LoopLocal
from coordq.errors import ClientClosed

R = TypeVar("R")
per_loop = LoopLocal
sleep = asyncio.sleep
time_limit = asyncio.timeout
run_in_thread = asyncio.to_thread
Lock = asyncio.Lock
lock_scope = asyncio.get_running_loop
"""Returns what a lock belongs to: it works on one event loop only."""


async def result_of(future: Future[R]) -> R:
    """Waits for work of another thread; a cancel is passed on. Raises ClientClosed."""
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task and task.cancelling():
            raise  # the caller was cancelled, and not only the work
        raise ClientClosed("The client was closed during the call.") from None


class AsyncSingleFlight:
    """Lets the coroutines that ask for the same thing at the same time share one request."""

    def __init__(self) -> None:
        self._running: dict[tuple[object, Hashable], tuple[asyncio.Event, Future[Any]]] = {}

    async def run(self, key: Hashable, request: Callable[[], Awaitable[R]]) -> R:
        """Returns the result of `request`, or of the one with this key that is under way."""
        flight = asyncio.get_running_loop(), key
        outcome: Future[R]
        while running := self._running.get(flight):
            ended, outcome = running
            await ended.wait()
            if outcome.done():  # otherwise its caller was cancelled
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
        """Waits until those who are waiting for a request on this event loop have continued."""
        for (loop, _), (ended, _) in list(self._running.items()):
            if loop is asyncio.get_running_loop():
                await ended.wait()
        await asyncio.sleep(0)  # for those who were woken just now
