"""Runs async logic on the caller's event loop. `sync_loop_runner.py` uses a thread instead."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from coordq.errors import ClientClosed


class AsyncLoopRunner:
    """Awaits work directly on the caller's loop. Keep per-loop state in a `LoopLocal`."""

    def __init__(self) -> None:
        self._is_closed = False

    async def run[R](self, work: Callable[[], Awaitable[R]]) -> R:
        """Returns the result of `work()`. Raises ClientClosed after `close`."""
        if self._is_closed:
            raise ClientClosed("The client is closed. Connect again.")
        return await work()

    async def close(self, clean_up: Callable[[], Awaitable[object]]) -> None:
        """Rejects further work, and runs `clean_up()`."""
        if not self._is_closed:
            self._is_closed = True
            await clean_up()
