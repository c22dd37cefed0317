"""Receives messages of a consumer group, for an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any, Self
from uuid import uuid4

from coordq.background_tasks import BackgroundTasks
from coordq.bus.consumer_group import ConsumerGroup
from coordq.bus.message import Message
from coordq.bus.receive import ack_and_receive, extend_visibility
from coordq.bus.session import reply_to
from coordq.client import arguments
from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.async_api.delivery import AsyncDelivery
from coordq.client.operations import bus
from coordq.client.operations.operation import BLOCK_S
from coordq.client.prefetch_buffer import (
    EVENTS_EVERY_S,
    EntryAck,
    PrefetchBuffer,
    PrefetchedMessage,
    Settled,
    group_ended,
    settlements,
)
from coordq.clock import monotonic
from coordq.engine import bus_keys, keys
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection
from coordq.errors import CoordqError, GroupNotFound


class AsyncSubscription(AsyncAPIBase):
    """A consumer of a group. Use it with `async with`, and iterate over it."""

    def __init__(
        self, engine: AsyncEngine, group: ConsumerGroup, consumer: str, prefetch: int
    ) -> None:
        super().__init__(engine)
        self._buffer = PrefetchBuffer(group, consumer, prefetch)
        self._fetchers: list[asyncio.Task[None]] = []
        self._has_messages = asyncio.Event()
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._acks: list[EntryAck] = []
        self._acking: asyncio.Future[None] | None = None
        self._error: BaseException | None = None
        self._tasks = BackgroundTasks()
        self._closed = False
        self._opened = False

    @property
    def group(self) -> ConsumerGroup:
        """The consumer group."""
        return self._buffer.group

    async def open(self) -> Self:
        """Creates the group, as the first `receive` does."""
        if not self._opened:
            self._opened = True
            only_new = not self.group.patterns
            await self._run(bus.add_group(self._shards, self.group, only_new=only_new))
        return self

    # -- receive -------------------------------------------------------------------------------

    async def receive(self, timeout: float | None = None) -> AsyncDelivery | None:
        """Returns the next message, or None after `timeout` seconds. None: waits without limit."""
        found = await self.receive_many(1, timeout)
        return found[0] if found else None

    async def receive_many(
        self, limit: int = 100, timeout: float | None = None, *, ack: Sequence[AsyncDelivery] = ()
    ) -> list[AsyncDelivery]:
        """Returns up to `limit` messages as soon as there is one, or [] after `timeout` seconds.

        ack: acknowledges these first.
        """
        timeout_s = arguments.timeout("timeout", timeout)
        if ack:
            await self.ack_many(ack)
        await self.open()
        if self._fetchers and self._fetchers[0].get_loop() is not asyncio.get_running_loop():
            raise CoordqError(
                "A subscription belongs to the event loop that first received from it. "
                "Subscribe again on this loop."
            )
        self._start()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not self._closed:
                    found = await self._from_buffer(limit)
                    if found:
                        return found
                    if self._error is not None:
                        await self._raise()
                    await self._has_messages.wait()
        return []

    async def __aiter__(self) -> AsyncIterator[AsyncDelivery]:
        while not self._closed:
            delivery = await self.receive()
            if delivery is not None:
                yield delivery

    async def _from_buffer(self, limit: int) -> list[AsyncDelivery]:
        found: list[PrefetchedMessage] = []
        buffer, messages, stale_since = (
            self._buffer,
            self._buffer.messages,
            self._buffer.stale_since(),
        )
        try:
            while messages and len(found) < limit:
                found.append(messages.popleft())
                last = found[-1]
                if last.entry.since < stale_since and not await self.extend_visibility(last):
                    buffer.returned(found.pop())
        except BaseException:  # such as the caller's timeout: the next caller receives them
            messages.extendleft(reversed(found))
            self._has_messages.set()
            raise
        for prefetched in found:
            buffer.delivered(prefetched)
        if not messages and self._error is None:
            self._has_messages.clear()
        if len(messages) <= buffer.prefetch // 2:
            self._has_room.set()
        return [AsyncDelivery(self, prefetched) for prefetched in found]

    async def _raise(self) -> None:
        """Raises the error that ended a fetcher. The next `receive` starts new ones."""
        error, self._error = self._error, None
        fetchers, self._fetchers = self._fetchers, []
        for fetcher in fetchers:
            fetcher.cancel()
        await asyncio.gather(*fetchers, return_exceptions=True)
        if error is not None:
            raise error

    # -- fetch ---------------------------------------------------------------------------------

    def _start(self) -> None:
        if not self._fetchers and not self._closed:
            shards = range(self._shards)
            self._fetchers = [self._tasks.start(self._fetch_all(shard)) for shard in shards]

    async def _fetch_all(self, shard: int) -> None:
        """Fetches the messages of a shard while the buffer has room."""
        connection = await self._engine.dedicated(shard)
        key = bus_keys.marker(keys.root(self._namespace, shard), self.group.name)
        try:
            while True:
                await self._has_room.wait()
                block_s = await self._fetch(connection, shard)
                if block_s > 0:
                    await connection.block("BZPOPMIN", key, timeout_s=block_s)
        except asyncio.CancelledError:
            raise
        except Exception as error:  # noqa: BLE001 - `receive` raises it
            self._error = error
            self._has_messages.set()
        finally:
            await connection.close()

    async def _fetch(self, connection: DedicatedConnection, shard: int) -> float:
        """Fetches once. Returns for how many seconds to block; 0 when there may be more."""
        buffer = self._buffer
        taken = await connection.run(buffer.fetch(shard, buffer.prefetch - len(buffer.messages)))
        if taken.missing_groups:
            if not self.group.ephemeral:
                raise group_ended(self.group)
            # this consumer was away for so long that its group was removed
            await self._run(bus.add_group(self._shards, self.group))
        unreadable = buffer.add(shard, taken)
        if unreadable:
            await self.settle({shard: unreadable})
        if buffer.messages:
            self._has_messages.set()
            if len(buffer.messages) >= buffer.prefetch:
                self._has_room.clear()
        if taken.entries or taken.more:
            return 0.0
        usual_s = EVENTS_EVERY_S if self.group.wants_events else BLOCK_S  # events wake nobody
        due_ms = taken.next_due_ms
        return usual_s if due_ms is None else max(0.001, min(usual_s, due_ms / 1000))

    # -- acknowledge ---------------------------------------------------------------------------

    async def ack_many(self, deliveries: Sequence[AsyncDelivery]) -> None:
        """Acknowledges many messages in one round trip per shard."""
        entries = [each.entry for each in deliveries if each.entry.ack_one()]
        try:
            await self.settle(settlements("a", entries))
        except BaseException:
            for entry in entries:
                entry.undo()
            raise

    async def ack(self, entry: EntryAck) -> None:
        """Acknowledges an entry, together with others that are acknowledged at the same time."""
        self._acks.append(entry)
        if self._acking is None:
            self._acking = BackgroundTasks.start_awaited(self._flush_acks())
        await asyncio.shield(self._acking)

    async def _flush_acks(self) -> None:
        await asyncio.sleep(0)  # lets all tasks that are ready now add theirs
        entries, self._acks, self._acking = self._acks, [], None
        await self.settle(settlements("a", entries))

    async def settle(self, settled: Settled) -> None:
        """Tells Redis what became of entries."""
        for shard, each in settled.items():
            if each:
                await self._engine.run(
                    ack_and_receive(
                        shard,
                        self._buffer.consumer,
                        (),
                        limit=0,
                        nonce=uuid4().hex,
                        settlements=each,
                    )
                )

    async def extend_visibility(self, prefetched: PrefetchedMessage) -> bool:
        """Keeps a message for another visibility timeout. False: another consumer has it."""
        entry = prefetched.entry
        if (
            await self._engine.run(
                extend_visibility(entry.shard, self._buffer.consumer, [entry.given])
            )
            == 0
        ):
            return False
        entry.since = monotonic()
        return True

    def returned(self, prefetched: PrefetchedMessage) -> None:
        """Notes that a message was not handled and will come again."""
        self._buffer.returned(prefetched)

    async def reply(
        self, message: Message, body: Any, number: int, how: str, *, sender: str, nonce: str
    ) -> None:
        """Sends a reply. Raises InvalidMessage when the message is no question."""
        group = self.group.name
        await self._engine.run(
            reply_to(message, body, group, number=number, kind=how, sender=sender, nonce=nonce)
        )

    # -- close ---------------------------------------------------------------------------------

    async def close(self) -> None:
        """Gives back the messages that were not received. A group without a name ends."""
        if self._closed:
            return
        self._closed = True
        self._has_messages.set()
        for fetcher in self._fetchers:
            fetcher.cancel()
        await asyncio.gather(*self._fetchers, return_exceptions=True)
        await self.settle(self._buffer.drain())
        for shard in range(self._shards):  # other consumers receive what this one holds at once
            await self._engine.run(self._buffer.leave(shard))
        if self.group.ephemeral and self._opened:
            with suppress(GroupNotFound):
                await self._run(bus.delete_group(self._shards, self.group.name))

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.close()
