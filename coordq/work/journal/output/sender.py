"""Batches the `ctx.emit` output of all handlers in a process into shared Redis calls.

Each run has a buffer of its own, see `replay/writer.py`. The runs flush their buffers at
the same moments, so that their writes are combined into one call for each shard.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from coordq.base.ids import shard_of
from coordq.engine.async_batcher import AsyncBatcher
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError, RedisFull, RedisUnreachable
from coordq.work.journal.output.calls import ChunkWrite, EmitCalls, emit

INTERVAL_S: Final = 0.1
"""The time between two batches of output, and so the longest delay that batching adds."""


class ChunkSender:
    """Batches the output of all runs on one event loop."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._batcher = AsyncBatcher(engine, EmitCalls())
        self._next_batch: asyncio.Event | None = None
        """The event that signals the next batch, or None if the last interval had no batch."""
        self._is_awaited = False
        self._full_shards: set[int] = set()

    async def wait_for_batch(self) -> None:
        """Waits until the next batch of output is due to be sent.

        Returns immediately if no batch was sent within the last INTERVAL_S.
        """
        if self._next_batch is None:
            self._start_interval()
        else:
            self._is_awaited = True
            await self._next_batch.wait()

    def _start_interval(self) -> None:
        self._next_batch = asyncio.Event()
        self._is_awaited = False
        asyncio.get_running_loop().call_later(INTERVAL_S, self._end_interval, self._next_batch)

    def _end_interval(self, batch: asyncio.Event) -> None:
        batch.set()
        self._next_batch = None
        if self._is_awaited:
            self._start_interval()

    async def send(self, write: ChunkWrite) -> int:
        """Stores output chunks, batched with other writes to their shard. Returns the status."""
        shard = shard_of(write.claim_key)
        try:
            return await self._batcher.add(write)
        except RedisUnreachable:
            raise
        except CoordqError as error:
            if isinstance(error, RedisFull):
                self._full_shards.add(shard)
        # Retry this write alone, because another task's damaged output may have failed the batch.
        # Write even if Redis is full: `ctx.emit` has already accepted the chunks, and they must be
        # stored before their step's result.
        (status,) = await self._engine.run(emit(shard, [write], force=True))
        return status

    async def check_room(self, task_id: str) -> None:
        """Waits until the task's shard has free memory, if an earlier write found it full."""
        if self._full_shards and (shard := shard_of(task_id)) in self._full_shards:
            with suppress(RedisUnreachable):  # During an outage, output stays in the run's buffer.
                await self._engine.run(emit(shard, []))
                self._full_shards.discard(shard)
