"""What an event loop does differently from a thread: sleep, limit a wait, run blocking code."""

import asyncio
from concurrent.futures import Future
from typing import TypeVar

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
