"""Receives messages of a consumer group, for an event loop.

`client.bus.subscribe` creates the subscription. Its `PrefetchBuffer` talks to Redis, and this
module adds the waiting. Concurrent callers of `receive` share one fetch. For each shard, an asyncio
task called a *watcher* blocks until a message is published. `sync_subscription.py` is the
equivalent for threads.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, Self

from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait, wait_for_event
from coordq.base.clock import monotonic
from coordq.base.durations import Duration
from coordq.base.handler_state import waiting
from coordq.base.number_validation import whole
from coordq.engine import keys
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import BLOCK_S, blocking
from coordq.engine.codes import SETTLEMENT
from coordq.errors import CoordqError
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.delivery import AsyncDelivery
from coordq.fleet.bus.subscriptions.prefetch_buffer import PREFETCH_S, PrefetchBuffer
from coordq.fleet.bus.subscriptions.received_messages import (
    HeldEntry,
    PrefetchedMessage,
    settlements,
)
from coordq.work.tasks import arguments

REPLY_S: Final = 1.0
"""Extra seconds that `receive` waits for Redis, so that timeout=0 can return a message."""


class AsyncSubscription(AsyncAPIBase):
    """A consumer of a group. Use it with `async with`, and iterate over it."""

    def __init__(self, engine: AsyncEngine, buffer: PrefetchBuffer) -> None:
        super().__init__(engine)
        self._buffer = buffer
        self._lock = asyncio.Lock()  # Guards the buffer. Never held while waiting for messages.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._receivers = 0
        """How many coroutines wait in `receive`."""
        self._fetching: asyncio.Task[float | CoordqError] | None = None
        self._watchers: dict[int, asyncio.Task[None]] = {}
        self._woken = asyncio.Event()
        self._has_prefetched = asyncio.Event()
        self._maintaining: asyncio.Task[None] | None = None
        self._acks: list[HeldEntry] = []
        self._acking: asyncio.Future[None] | None = None
        self._tasks = BackgroundTasks()
        self._closed = False
        self._opened = False

    @property
    def group(self) -> ConsumerGroup:
        """The consumer group."""
        return self._buffer.group

    async def open(self) -> Self:
        """Creates or joins the group. The first `receive` does this automatically."""
        if not self._opened:
            async with self._lock:
                if not self._opened and not self._closed:
                    await self._buffer.open()
                    self._opened = True
        if not self._closed and (self._maintaining is None or self._maintaining.done()):
            self._has_prefetched = asyncio.Event()
            method = weakref.WeakMethod(self._maintain)
            every_s = self._buffer.maintain_every_s()
            self._maintaining = self._tasks.start(
                _keep_maintained(method, self._has_prefetched, every_s)
            )
        return self

    def _raise_in_outages(self) -> None:
        """Makes this subscription raise RedisUnreachable in an outage, instead of waiting.

        The MCP server uses this, because it must respond to its own clients.
        """
        self._buffer.waits_for_redis = False

    # -- Receiving messages ------------------------------------------------------------------------

    async def receive(self, timeout: Duration | None = None) -> AsyncDelivery | None:
        """Returns the next message, or None after `timeout` seconds (by default, no limit).

        Also returns None if the subscription is closed before or during the call. A Redis outage is
        logged and treated as time without messages.
        """
        deliveries = await self.receive_many(1, timeout)
        return deliveries[0] if deliveries else None

    async def receive_many(
        self,
        limit: int = 100,
        timeout: Duration | None = None,
        *,
        ack: Sequence[AsyncDelivery] = (),
    ) -> list[AsyncDelivery]:
        """Returns up to `limit` messages as soon as there is one, or [] after `timeout` seconds.

        Args:
            ack: Deliveries to acknowledge first.
        """
        whole("limit", limit, 1)
        self._buffer.check_process()
        timeout_s = arguments.timeout("timeout", timeout)
        if ack:
            await self.ack_many(ack)
        self._loop = self._loop or asyncio.get_running_loop()
        if self._loop is not asyncio.get_running_loop():
            raise CoordqError(
                "A subscription belongs to the event loop that first received from it. "
                "Subscribe again on this loop."
            )
        await self.open()
        if not self._closed and not self._lock.locked():
            # Fast path: take messages that are already buffered, without a lock, timer or Redis
            # call.
            ready = self._buffer.take_ready(limit)
            if ready:
                return [AsyncDelivery(self._buffer, self._ack, prefetched) for prefetched in ready]
        deadline = None if timeout_s is None else monotonic() + timeout_s
        self._receivers += 1
        try:
            async with asyncio.timeout(None if timeout_s is None else timeout_s + REPLY_S):
                return [
                    AsyncDelivery(self._buffer, self._ack, prefetched)
                    for prefetched in await self._buffer.retry_in_outage(
                        self._receive, limit, deadline
                    )
                ]
        except TimeoutError:
            return []
        finally:
            self._receivers -= 1

    async def __aiter__(self) -> AsyncIterator[AsyncDelivery]:
        while not self._closed:
            delivery = await self.receive()
            if delivery is not None:
                yield delivery

    async def _receive(self, limit: int, deadline: float | None) -> list[PrefetchedMessage]:
        """Alternates between fetching and waiting until messages arrive or the deadline passes."""
        while True:
            async with self._lock:
                if self._closed:
                    return []
                messages = await self._buffer.take(limit)
            if messages:
                return messages
            if self._fetching is None or self._fetching.done():
                self._fetching = self._tasks.start(self._fetch(limit))
            # Shield the fetch, so that its messages reach the buffer even if the caller is
            # cancelled.
            wait_s = await asyncio.shield(self._fetching)
            if isinstance(wait_s, CoordqError):
                raise wait_s
            if wait_s > 0 and not self._closed:
                left_s = BLOCK_S if deadline is None else deadline - monotonic()
                if left_s <= 0:
                    return []
                await self._block(min(left_s, wait_s))

    async def _fetch(self, limit: int) -> float | CoordqError:
        """Fetches messages if the buffer is empty.

        Returns the seconds to wait before the next fetch. An error is returned instead of raised.
        """
        async with self._lock:
            if self._closed or self._buffer.messages:
                return 0
            self._woken.clear()
            try:
                wait_s = await self._buffer.fetch(limit, {})
            except CoordqError as error:
                return 0 if self._closed else error
            if not self._buffer.messages:
                return wait_s
            self._has_prefetched.set()
            return 0

    async def _block(self, wait_s: float) -> None:
        """Waits to be woken, on all shards at once."""
        for shard in range(self._shards):
            if shard not in self._watchers or self._watchers[shard].done():
                self._watchers[shard] = self._tasks.start(self._watch(shard))
        with waiting():
            await wait_for_event(self._woken, wait_s)

    async def _watch(self, shard: int) -> None:
        """Wakes the callers of `receive` when a shard may have a message."""
        key = bus_keys.marker(keys.root(self._namespace, shard), self.group.name)
        words = ("BZPOPMIN", key, blocking(BLOCK_S))
        # Ignore errors in this background task. If the problem persists, the next fetch raises it.
        with suppress(CoordqError):
            while not await self._engine.execute(shard, *words, timeout_s=BLOCK_S):
                if not self._receivers:
                    return
            # Each notification wakes only one consumer of the group, and BZPOPMIN has just taken
            # it. If no `receive` call is waiting here any more, send a heartbeat. That makes Redis
            # wake another consumer instead.
            if not self._receivers:
                async with self._lock:
                    if not self._closed:
                        await self._buffer.member.heartbeat()
            self._buffer.next_shard = shard
            self._woken.set()

    async def _maintain(self) -> bool:
        """Sends heartbeats and gives back stale prefetched messages. Returns False when closed."""
        async with self._lock:
            if not self._closed:
                self._has_prefetched.clear()
                # Ignore errors in the background. If the problem persists, `receive` raises it.
                with suppress(CoordqError):
                    await self._buffer.maintain()
                    if self._buffer.messages:
                        self._has_prefetched.set()
        return not self._closed

    # -- Acknowledging messages --------------------------------------------------------------------

    async def ack_many(self, deliveries: Sequence[AsyncDelivery]) -> None:
        """Acknowledges many messages in one round trip per shard."""
        await self._buffer.ack_many([delivery._prefetched for delivery in deliveries])  # noqa: SLF001

    async def _give_back(self, deliveries: Sequence[AsyncDelivery]) -> None:
        """Makes messages unread again. Unlike `nack`, it does not count as a failed delivery."""
        await self._buffer.give_back([delivery._prefetched for delivery in deliveries])  # noqa: SLF001

    async def _ack(self, entry: HeldEntry) -> None:
        """Acknowledges an entry, together with others that are acknowledged at the same time."""
        self._acks.append(entry)
        if self._acking is None:
            self._acking = BackgroundTasks.start_awaited(self._flush_acks())
        await asyncio.shield(self._acking)

    async def _flush_acks(self) -> None:
        await asyncio.sleep(0)  # Let other asyncio tasks add their acks to this batch.
        entries = self._acks
        self._acks = []
        self._acking = None
        await self._buffer.settle(settlements(SETTLEMENT.ACK, entries))

    # -- Closing the subscription ------------------------------------------------------------------

    async def close(self) -> None:
        """Releases unacknowledged messages, and deletes the group if it is private.

        A coroutine that waits in `receive` returns. In a forked process this does nothing.
        """
        if self._buffer.is_inherited:
            return
        self._closed = True
        loop = self._loop
        if loop is not None and loop is not asyncio.get_running_loop() and loop.is_running():
            # Close on the subscription's own event loop, which owns its lock and asyncio tasks.
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.close(), loop))
            return
        self._woken.set()
        async with self._lock:
            tasks = [
                task
                for task in self._tasks
                if task is not self._fetching and task.get_loop() is asyncio.get_running_loop()
            ]
            await cancel_and_wait(*tasks)
            if self._opened:
                self._opened = False
                await self._buffer.close()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def _keep_maintained(
    method: weakref.WeakMethod[Callable[[], Coroutine[Any, Any, bool]]],
    has_prefetched: asyncio.Event,
    every_s: float,
) -> None:
    """Runs a subscription's `_maintain` periodically, until it is closed or garbage-collected."""
    while True:
        if await wait_for_event(has_prefetched, every_s):
            await asyncio.sleep(PREFETCH_S / 2)
        maintain = method()
        if maintain is None or not await maintain():
            return
        del maintain  # Drop the strong reference, so that the subscription can be collected.
