# Generated from ../runner.py by scripts/generate: do not edit.
"""Runs all calls of `client.consensus` on shared connections to the consensus store."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from coordq.coordination.consensus.store_connections import StoreConnections
from coordq.engine.loop_local import LoopLocal
from coordq.engine.redis_url import RedisURL
from coordq.engine.sync_loop_runner import LoopRunner


class ConsensusRunner:
    """Runs consensus calls, using separate connections for each event loop."""

    def __init__(self, redis: RedisURL, announced_url: str | None) -> None:
        self._loop = LoopRunner()
        self._connections = LoopLocal(lambda: StoreConnections(redis, announced_url))

    def run[R](self, work: Callable[[StoreConnections], Coroutine[Any, Any, R]]) -> R:
        """Calls `work` with the store connections, and returns its result. Raises ClientClosed."""
        return self._loop.run(lambda: self._connections.get().run(work))

    def close(self) -> None:
        """Resigns from all elections, and disconnects."""
        self._loop.close(self._connections.close)
