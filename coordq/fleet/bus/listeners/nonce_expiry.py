"""Lets the nonces of what a listener has published expire once its own message has ended.

A *nonce* is how Redis recognizes a message that was published before, so that a listener which runs
again sends nothing twice. Nonces are stored under an *owner*, which stands for the message that the
listener handles (`MessageClaim.nonce_owner`).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError
from coordq.fleet.bus.calls.publish import BATCH_MAX, expire_nonces
from coordq.fleet.bus.listeners.message_claim import MessageClaim

PAUSE_S: Final = 0.5


class NonceExpiry:
    """Sets the expiry of nonces in batches. If the process dies first, they last a week."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._owners: list[list[str]] = [[] for _ in range(engine.shards)]
        """By shard: the owners whose nonces are to expire."""
        self._wanted = asyncio.Event()

    def add(self, claim: MessageClaim) -> None:
        """Notes a message that is not delivered again. Earlier runs may have used any shard."""
        all_shards = range(len(self._owners))
        shards = claim.published_shards if claim.attempt == 1 else all_shards
        for shard in shards:
            self._owners[shard].append(claim.nonce_owner)
            self._wanted.set()

    async def run(self) -> None:
        """Sends what was noted, for ever."""
        while True:
            await self._wanted.wait()
            await asyncio.sleep(PAUSE_S)
            self._wanted.clear()
            await self.flush()

    async def flush(self) -> None:
        """Sends what was noted; what fails is sent with the next."""
        for shard, owners in enumerate(self._owners):
            with suppress(CoordqError):
                while page := owners[:BATCH_MAX]:
                    await self._engine.run(expire_nonces(shard, page))
                    del owners[: len(page)]

    async def close(self) -> None:
        """Sends the rest after `run` has ended, if Redis answers soon."""
        with suppress(TimeoutError):
            async with asyncio.timeout(PAUSE_S):
                await self.flush()
