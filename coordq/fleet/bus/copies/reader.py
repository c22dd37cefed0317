"""Reads the copies of an agent's messages."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from typing import Final

from coordq.base.names import check_name
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.copies.model import MessageCopy, read_copy

PAGE: Final = 100


class CopyReader:
    """Reads the copies of an agent's messages. Each read continues after the previous read."""

    def __init__(self, engine: AsyncEngine, agent: str) -> None:
        self._engine = engine
        self._agent = check_name("agent", agent)
        self._newest: dict[int, bytes] = {}
        """The ID of the newest stream entry read so far, by shard."""
        self.has_gap = False
        """Whether the last read may have missed copies, because Redis had already deleted them."""

    async def read(self, limit: int) -> list[MessageCopy]:
        """Returns the last `limit` copies since the previous read, the oldest first."""
        self.has_gap = False
        found: list[tuple[int, MessageCopy]] = []
        for shard in range(self._engine.shards):
            found += reversed(await self._read_shard(shard, limit))
        found.sort(key=lambda pair: pair[0])
        return [copy for _, copy in found[-limit:]]

    async def _read_shard(self, shard: int, limit: int) -> list[tuple[int, MessageCopy]]:
        """Returns the message copies stored on a shard since the last read, newest first.

        Each item is (stored_ms, copy).
        """
        key = bus_keys.copies(keys.root(self._engine.namespace, shard))
        known = self._newest.pop(shard, b"-")
        found: list[tuple[int, MessageCopy]] = []
        end = b"+"
        while page := await self._engine.execute(
            shard, "XREVRANGE", key, end, known, "COUNT", PAGE
        ):
            for entry_id, fields in page:
                self._newest.setdefault(shard, entry_id)
                if entry_id == known or len(found) == limit:
                    return found
                if copy := read_copy(fields, self._agent):
                    found.append((int(entry_id.partition(b"-")[0]), copy))
                end = b"(" + entry_id
        if known != b"-" and shard in self._newest:
            self.has_gap = True
        return found
