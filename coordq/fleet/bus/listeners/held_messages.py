"""The messages that a child has taken from one shard and not settled; extends their visibility."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from typing import Final

from coordq.base import clock
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError
from coordq.fleet.bus.calls.receive import ReceivedEntry, extend_visibility
from coordq.work.worker.shared_claim_table import SharedClaimTable

EXTENSIONS: Final = 3
"""The visibility of a message that is being handled is extended so often within its length."""
EXTEND_MAX_S: Final = 10.0
"""The longest time between two extensions, which also serve as heartbeats."""

_log = logging.getLogger("coordq.worker")


class HeldMessages:
    """What one consumer holds. visibility_s: the shortest visibility timeout of its groups."""

    def __init__(self, shard: int, *, claim_table: SharedClaimTable, visibility_s: float) -> None:
        self._shard = shard
        self._claim_table = claim_table
        self._visibility_s = visibility_s
        self.hold_ms = round(visibility_s * 1000)
        """Redis holds its messages so long at least, also if others give a group a shorter time."""
        self._entries: dict[int, ReceivedEntry] = {}
        """By object: an entry that comes twice is settled twice."""
        self._answered_s = clock.monotonic()
        self._empty = asyncio.Event()
        self._empty.set()
        claim_table.mark_extended(shard, self._answered_s)

    def update(self, *, settled: Iterable[ReceivedEntry], taken: Sequence[ReceivedEntry]) -> None:
        """Note what a call to Redis has settled and taken."""
        self._answered_s = clock.monotonic()
        for received in settled:
            self._entries.pop(id(received), None)
        self._entries.update(zip(map(id, taken), taken, strict=True))
        if self._entries:
            self._empty.clear()
        else:
            self._empty.set()

    async def wait_until_empty(self) -> None:
        """Wait until everything that was taken is settled."""
        await self._empty.wait()

    @property
    def expired(self) -> bool:
        """Whether others may have them: Redis has answered neither child nor parent in time."""
        answered_s = max(self._answered_s, self._claim_table.extended_s(self._shard))
        return bool(self._entries) and clock.monotonic() - answered_s > self._visibility_s

    async def extend(self, engine: AsyncEngine, consumer: str) -> None:
        """Extend their visibility, for ever. When this is late, the parent does it."""
        pause_s = min(EXTEND_MAX_S, self._visibility_s / EXTENSIONS)
        while True:
            await asyncio.sleep(pause_s)
            began, entries = clock.monotonic(), [*self._entries.values()]
            try:
                if entries:
                    async with asyncio.timeout(pause_s):
                        await engine.run(
                            extend_visibility(self._shard, consumer, entries, hold_ms=self.hold_ms)
                        )
                self._claim_table.mark_extended(self._shard, began)
            except (CoordqError, TimeoutError) as error:
                why = str(error) or "no answer"
                _log.warning("the visibility of messages could not be extended: %s", why)
