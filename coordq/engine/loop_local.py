"""Keeps a value for each event loop, as `threading.local` does for each thread."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from typing import Generic, Protocol, TypeVar

from coordq.base.clock import keep_timers_running


class AsyncClosableProtocol(Protocol):
    """Something that may be closed."""

    async def close(self) -> None:
        """Releases what it holds."""


T = TypeVar("T", bound=AsyncClosableProtocol)


class LoopLocal(Generic[T]):
    """Makes a value when a loop first asks for it, and closes it when that loop shuts down.

    Connections, futures and locks of asyncio work only on the loop that first used them.
    """

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[asyncio.AbstractEventLoop, T] = {}
        self._closers: dict[asyncio.AbstractEventLoop, AsyncGenerator[None, None]] = {}

    def get(self) -> T:
        """Returns the value of the running loop."""
        loop = asyncio.get_running_loop()
        return self._values.get(loop) or self._add(loop)

    def _add(self, loop: asyncio.AbstractEventLoop) -> T:
        keep_timers_running(loop)
        for other in self._values.copy():
            if other.is_closed():
                self._values.pop(other, None)
                self._closers.pop(other, None)
        value = self._values[loop] = self._make()
        # A loop has no shutdown hook, but it closes the async generators that were started on it.
        closer = self._closers[loop] = _close_at_end(value)
        with suppress(StopIteration):
            closer.asend(None).send(None)  # runs it up to its `yield`, without an `await`
        return value

    async def close(self) -> None:
        """Closes the value of this loop now, and those of other loops when they next run."""
        self.get()  # so that a later caller finds a closed value
        closer = self._closers.pop(asyncio.get_running_loop(), None)
        self._closers.clear()  # a loop also closes an async generator that nobody refers to
        if closer is not None:
            await closer.aclose()


async def _close_at_end(value: AsyncClosableProtocol) -> AsyncGenerator[None, None]:
    try:
        yield
    finally:
        await value.close()
