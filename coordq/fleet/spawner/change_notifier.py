"""Wakes tasks that wait for a condition whenever something has changed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class ChangeNotifier:
    """Shared by a spawner and all of its groups."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    def notify(self) -> None:
        """Wake all who wait, because something has changed."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait(self) -> None:
        """Wait until something changes."""
        await self._changed.wait()

    async def wait_until(
        self, condition: Callable[[], bool], *, timeout_s: float | None = None
    ) -> bool:
        """Wait until a condition is true; false if it was not in time."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    changed = self._changed  # taken first: the condition itself may notify
                    if condition():
                        return True
                    await changed.wait()
        except TimeoutError:
            return condition()
