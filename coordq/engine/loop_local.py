"""Keeps a value for each event loop, as `threading.local` does for each thread."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from typing import Protocol

from coordq.base.clock import keep_timers_running
from coordq.errors import ClientClosed


class AsyncClosableProtocol(Protocol):
    """An object with an async `close` method."""

    async def close(self) -> None:
        """Releases the object's resources."""


class LoopLocal[T: AsyncClosableProtocol]:
    """Lazily creates one value for each event loop, and closes it when that loop shuts down.

    Connections, futures and locks of asyncio work only on the loop that first used them.
    """

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[asyncio.AbstractEventLoop, T] = {}
        self._pids: dict[asyncio.AbstractEventLoop, int] = {}
        """The ID of the process that created each loop's value."""
        self._closers: dict[asyncio.AbstractEventLoop, AsyncGenerator[None]] = {}

    def get(self) -> T:
        """Returns the running loop's value. Raises ClientClosed if the value predates a fork."""
        loop = asyncio.get_running_loop()
        pid = self._pids.get(loop)
        if pid is None:
            return self._add(loop)
        if pid != os.getpid():
            # Reject an event loop that was inherited through a fork. Even with new connections, the
            # loop would keep reading from the parent process's sockets.
            raise ClientClosed(
                "The client has used this event loop before a fork, so the loop shares its "
                "connections with another process. Create a new loop, as asyncio.run does."
            )
        return self._values[loop]

    def _add(self, loop: asyncio.AbstractEventLoop) -> T:
        keep_timers_running(loop)
        for other in self._values.copy():
            if other.is_closed():
                self._values.pop(other, None)
                self._pids.pop(other, None)
                self._closers.pop(other, None)
        value = self._values[loop] = self._make()
        self._pids[loop] = os.getpid()
        # Close the value when the loop shuts down. asyncio has no shutdown hook, but a loop does
        # close its unfinished async generators. So start a generator whose `finally` closes the
        # value.
        closer = self._closers[loop] = _close_at_end(value)
        with suppress(StopIteration):
            closer.asend(None).send(None)  # Run the generator to its `yield` without awaiting.
        return value

    async def close(self) -> None:
        """Closes this loop's value now. Other loops close their values when they next run."""
        # Create the value even if it was never used, so that it is closed below. A later `get` then
        # returns the closed value, instead of creating an open one.
        self.get()
        closer = self._closers.pop(asyncio.get_running_loop(), None)
        # Drop the other loops' `_close_at_end` generators. Once a generator is garbage-collected,
        # its loop finalizes it, which closes that loop's value.
        self._closers.clear()
        if closer is not None:
            await closer.aclose()


async def _close_at_end(value: AsyncClosableProtocol) -> AsyncGenerator[None]:
    try:
        yield
    finally:
        await value.close()
