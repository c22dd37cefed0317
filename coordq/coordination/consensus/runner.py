"""Runs all calls of `client.consensus` on shared connections to the consensus store."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from coordq.coordination.consensus.store_connections import StoreConnections
from coordq.engine.async_loop_runner import AsyncLoopRunner
from coordq.engine.loop_local import LoopLocal
from coordq.engine.redis_url import RedisURL


class AsyncConsensusRunner:
    """Runs consensus calls, using separate connections for each event loop."""

    def __init__(self, redis: RedisURL, announced_url: str | None) -> None:
        self._loop = AsyncLoopRunner()
        self._connections = LoopLocal(lambda: StoreConnections(redis, announced_url))

    async def run[R](self, work: Callable[[StoreConnections], Coroutine[Any, Any, R]]) -> R:
        """Calls `work` with the store connections, and returns its result. Raises ClientClosed."""
        return await self._loop.run(lambda: self._connections.get().run(work))

    async def close(self) -> None:
        """Resigns from all elections, and disconnects."""
        await self._loop.close(self._connections.close)
