"""Limits how many replicas a process keeps between calls, and for how long."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from contextvars import Context
from typing import Any, Final, NamedTuple, cast

from coordq.engine.sync_loop_runner import LoopThread

CACHED_MAX: Final = 32
CACHED_S: Final = 600.0
"""How long a replica is kept after it was loaded, even if it is in constant use.

This limits how long a deleted or erased plan stays in the server's memory.
"""


class _CacheEntry(NamedTuple):
    value: Any
    expiry: Future[None]


class ReplicaCache:
    """A thread-safe cache that drops the least recently used value when it is full.

    Its values must need no closing. `thread` drops them when they expire, even on an idle server.
    """

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread
        self._lock = threading.Lock()
        self._entries: dict[Hashable, _CacheEntry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def get[T](self, key: Hashable, make: Callable[[], T]) -> T:
        """Returns the value of a key, which `make` creates if necessary. Raises ClientClosed."""
        with self._lock:
            entry = self._entries.pop(key, None)
            if entry is None:
                # Use an empty context, or the timer would keep the caller's data alive.
                expiry = Context().run(self._thread.submit, lambda: self._expire(key))
                entry = _CacheEntry(make(), expiry)
            self._entries[key] = entry
            if len(self._entries) > CACHED_MAX:
                self._entries.pop(next(iter(self._entries))).expiry.cancel()
            return cast("T", entry.value)

    def discard(self, key: Hashable) -> None:
        """Drops the value of a key, if there is one."""
        with self._lock:
            if entry := self._entries.pop(key, None):
                entry.expiry.cancel()

    def clear(self) -> None:
        """Drops all values."""
        for key in list(self._entries):
            self.discard(key)

    async def _expire(self, key: Hashable) -> None:
        await asyncio.sleep(CACHED_S)
        self.discard(key)
