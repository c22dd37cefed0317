"""Cleans up the records that keep a retried listener from publishing duplicates.

A listener may publish a message, fail, and then run again. To recognize the repeated message, Redis
stores its *nonce* (a deduplication key). Nonces are grouped by *owner*, which identifies the
incoming message that the listener is handling (`MessageClaim.nonce_owner`). Once that message is
finished, this module sets its nonces to expire.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError
from coordq.fleet.bus.calls.publish import BATCH_MAX, expire_nonces
from coordq.fleet.bus.listeners.message_claim import MessageClaim

PAUSE_S: Final = 0.5


class NonceExpiry:
    """Expires the deduplication records of finished messages, in batches.

    If the process dies before it has sent a batch, those records expire after a week.
    """

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._owners: list[list[str]] = [[] for _ in range(engine.shards)]
        """For each shard, the finished messages whose deduplication records are not yet expiring.

        Each message is identified by its `MessageClaim.nonce_owner`.
        """
        self._wanted = asyncio.Event()

    def add(self, claim: MessageClaim) -> None:
        """Schedules the expiry of the records that keep a retried listener from publishing twice.

        Call this once the listener has finished with its message. The records are on the shards
        that the listener published to. After a retry, we do not know which shards the earlier
        attempts used, so all shards are covered.
        """
        all_shards = range(len(self._owners))
        shards = claim.published_shards if claim.attempt == 1 else all_shards
        for shard in shards:
            self._owners[shard].append(claim.nonce_owner)
            self._wanted.set()

    async def run(self) -> None:
        """Periodically calls `flush` to expire deduplication records, until cancelled."""
        while True:
            await self._wanted.wait()
            await asyncio.sleep(PAUSE_S)
            self._wanted.clear()
            await self.flush()

    async def flush(self) -> None:
        """Sets the expiry of all queued deduplication records. After an error, they stay queued."""
        for shard, owners in enumerate(self._owners):
            with suppress(CoordqError):
                while page := owners[:BATCH_MAX]:
                    await self._engine.run(expire_nonces(shard, page))
                    del owners[: len(page)]

    async def close(self) -> None:
        """Makes a last, brief attempt to set the pending nonces to expire.

        Call this after `run` has ended.
        """
        with suppress(TimeoutError), skip_replica_wait():
            async with asyncio.timeout(PAUSE_S):
                await self.flush()
