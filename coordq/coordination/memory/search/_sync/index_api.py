# Generated from ../index_api.py by scripts/generate_sync_client.py: do not edit.
"""Lets the callers of one client take turns at its index of the memory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from coordq.coordination.memory.search._sync.warm_index import WarmIndex
from coordq.engine._sync.api_base import APIBase
from coordq.engine.sync_concurrency import Lock, lock_scope
from coordq.engine.sync_engine import Engine


class MemoryIndex(APIBase):
    """A WarmIndex with its lock."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self._held: dict[object, tuple[Lock, WarmIndex]] = {}

    @contextmanager
    def current(self) -> Iterator[WarmIndex]:
        """Holds the index, which has all changes that were made before this call."""
        scope = lock_scope()  # a forked process starts anew: a thread may have been changing it
        lock, index = self._held.get(scope) or self._held.setdefault(
            scope, (Lock(), WarmIndex(self._engine))
        )
        with lock:
            index.catch_up()
            yield index

    def close(self) -> None:
        """Frees the index."""
        if held := self._held.pop(lock_scope(), None):
            held[1].close()
