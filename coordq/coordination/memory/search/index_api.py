"""Lets the callers of one client take turns at its index of the memory."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from coordq.coordination.memory.search.warm_index import WarmIndex
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_concurrency import Lock, lock_scope
from coordq.engine.async_engine import AsyncEngine


class AsyncMemoryIndex(AsyncAPIBase):
    """A WarmIndex with its lock."""

    def __init__(self, engine: AsyncEngine) -> None:
        super().__init__(engine)
        self._held: dict[object, tuple[Lock, WarmIndex]] = {}

    @asynccontextmanager
    async def current(self) -> AsyncIterator[WarmIndex]:
        """Holds the index, which has all changes that were made before this call."""
        scope = lock_scope()  # a forked process starts anew: a thread may have been changing it
        lock, index = self._held.get(scope) or self._held.setdefault(
            scope, (Lock(), WarmIndex(self._engine))
        )
        async with lock:
            await index.catch_up()
            yield index

    async def close(self) -> None:
        """Frees the index."""
        if held := self._held.pop(lock_scope(), None):
            held[1].close()
