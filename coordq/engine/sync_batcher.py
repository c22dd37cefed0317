"""The sync counterpart of `async_batcher.py`."""

from __future__ import annotations

from coordq.engine.call import BatchCalls
from coordq.engine.sync_engine import Engine


class Batcher[T, R]:
    """Has the interface of `AsyncBatcher`, but sends each item immediately in its own call."""

    def __init__(self, engine: Engine, calls: BatchCalls[T, R]) -> None:
        self._engine = engine
        self._calls = calls

    def add(self, item: T) -> R:
        """Sends an item. Returns its result."""
        return self._engine.run(self._calls.one(item))

    def close(self) -> None:
        """Does nothing: no item is pending."""
