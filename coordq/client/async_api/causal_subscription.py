"""Receives messages in causal order, for an event loop."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Self

from coordq.bus.consumer_group import ConsumerGroup
from coordq.client import causal_order
from coordq.client.async_api.delivery import AsyncDelivery
from coordq.client.async_api.subscription import AsyncSubscription
from coordq.client.causal_order import CausalOptions, CausalPrefetchBuffer
from coordq.client.operations.operation import BLOCK_S
from coordq.client.prefetch_buffer import PrefetchedMessage
from coordq.engine import bus_keys, keys
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection
from coordq.errors import CoordqError


class AsyncCausalSubscription(AsyncSubscription):
    """The only consumer of a group. It receives each message after those that it depends on.

    A message that comes early is kept until then.
    """

    _buffer: CausalPrefetchBuffer

    def __init__(
        self,
        engine: AsyncEngine,
        group: ConsumerGroup,
        consumer: str,
        prefetch: int,
        options: CausalOptions,
    ) -> None:
        super().__init__(engine, group, consumer, prefetch)
        self._options = options
        self._changed = asyncio.Event()
        self._buffer = self._new_buffer(group)

    def _new_buffer(self, group: ConsumerGroup) -> CausalPrefetchBuffer:
        consumer, prefetch = self._buffer.consumer, self._buffer.prefetch
        return CausalPrefetchBuffer(
            group, consumer, prefetch, options=self._options, shards=self._shards
        )

    async def open(self) -> Self:
        """Creates the group and claims it for this consumer. Raises Conflict if another has it."""
        if self._opened:
            return self
        claim = causal_order.claim_group(self._shards, self.group, self._buffer.consumer)
        self._buffer = self._new_buffer(await self._run(claim))
        try:
            return await super().open()
        except BaseException:
            with suppress(CoordqError):
                await self._release()
            raise

    async def _release(self) -> None:
        await self._run(causal_order.release_group(self._shards, self.group, self._buffer.consumer))

    def _start(self) -> None:
        is_new = not self._fetchers
        super()._start()
        if is_new and self._fetchers:
            self._fetchers.append(self._tasks.start(self._maintain()))

    async def _maintain(self) -> None:
        """Gives up overdue predecessors, extends visibility, and renews the claim on the group."""
        buffer = self._buffer
        try:
            while True:
                overdue_s = buffer.next_overdue_s()
                wait_s = buffer.renew_in_s() if overdue_s is None else overdue_s
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(wait_s, buffer.renew_in_s())):
                        await self._changed.wait()
                self._changed.clear()
                buffer.update()
                if buffer.renew_in_s() <= 0:
                    await self._run(buffer.renew())
                await self._report_gaps()
                if buffer.messages:
                    self._has_messages.set()
        except Exception as error:  # noqa: BLE001 - `receive` raises it
            self._error = error
            self._has_messages.set()

    async def _fetch(self, connection: DedicatedConnection, shard: int) -> float:
        block_s = await super()._fetch(connection, shard)
        wait_s = await self._find_missing(connection, shard)
        for other in self._buffer.new_missing_channels():
            if other != shard:  # wakes the fetcher of that shard, which has to look there
                key = bus_keys.marker(keys.root(self._namespace, other), self.group.name)
                with suppress(CoordqError):  # it also looks without being woken, only later
                    await self._engine.execute(other, "ZADD", key, "0", "1")
        if self._buffer.messages:
            self._has_messages.set()
        self._changed.set()
        return min(block_s, wait_s)

    async def _find_missing(self, connection: DedicatedConnection, shard: int) -> float:
        """Asks for missing predecessors. Returns in how many seconds to fetch again.

        The fetcher itself asks, so that none of them is on its way at that moment.
        """
        wait_s, asked = BLOCK_S, set[str]()
        while True:
            missing = self._buffer.missing_channels().get(shard, ())
            channels = [channel for channel in missing if channel not in asked]
            if not channels:
                return wait_s
            asked.update(channels)
            reply = await connection.run(self._buffer.find_missing(shard, channels))
            again_s = self._buffer.learn(reply)
            wait_s = wait_s if again_s is None else min(wait_s, again_s)

    async def _report_gaps(self) -> None:
        for event in self._buffer.gap_events():
            with suppress(CoordqError):  # the delivery says it, too; the event is for people
                await self._engine.run(event)

    async def _from_buffer(self, limit: int) -> list[AsyncDelivery]:
        self._buffer.update()
        return await super()._from_buffer(limit)

    def returned(self, prefetched: PrefetchedMessage) -> None:
        """Notes that a message was not handled and will come again."""
        super().returned(prefetched)
        self._changed.set()

    async def close(self) -> None:
        """Gives back all messages that were not received. A group without a name ends."""
        if self._closed:
            return
        await super().close()
        await self._report_gaps()
        if self._opened:
            await self._release()
