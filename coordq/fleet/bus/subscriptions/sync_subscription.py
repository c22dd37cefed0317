"""Receives messages of a consumer group, for the synchronous client.

`client.bus.subscribe` creates the subscription. Its `PrefetchBuffer` talks to Redis, and this
module adds the locking and waiting. A background thread sends heartbeats, and releases prefetched
messages while the caller is busy. `async_subscription.py` is the twin for asyncio.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from threading import Event, RLock
from typing import Self

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.clock import monotonic
from coordq.base.durations import Duration
from coordq.base.handler_state import waiting
from coordq.base.number_validation import whole
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine.call import BLOCK_S, blocking
from coordq.engine.codes import SETTLEMENT
from coordq.engine.sync_concurrency import sleep
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError, RedisUnreachable
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus._sync.delivery import Delivery
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.subscriptions._sync.prefetch_buffer import PREFETCH_S, PrefetchBuffer
from coordq.fleet.bus.subscriptions.received_messages import (
    HeldEntry,
    PrefetchedMessage,
    Settled,
    settlements,
)
from coordq.work.tasks import arguments


class Subscription(APIBase):
    """A consumer of a group. Thread-safe. Use it with `with`, and iterate over it."""

    def __init__(self, engine: Engine, buffer: PrefetchBuffer) -> None:
        super().__init__(engine)
        self._buffer = buffer
        self._lock = RLock()  # Guards the buffer. Never held while waiting for messages.
        self._blocking_shard = 0
        self._closed = False
        self._has_prefetched = Event()
        buffer.open()
        BackgroundTasks.start_thread(
            _keep_maintained,
            weakref.WeakMethod(self._maintain),
            self._has_prefetched,
            buffer.maintain_every_s(),
            name="coordq-subscription",
        )

    @property
    def group(self) -> ConsumerGroup:
        """The consumer group."""
        return self._buffer.group

    def open(self) -> Self:
        """Does nothing, because the subscription joined its group when it was created."""
        return self

    # -- Receiving messages ------------------------------------------------------------------------

    def receive(self, timeout: Duration | None = None) -> Delivery | None:
        """Returns the next message, or None after `timeout` seconds (by default, no limit).

        Also returns None if the subscription is closed before or during the call. A Redis outage is
        logged and treated as time without messages.
        """
        deliveries = self.receive_many(1, timeout)
        return deliveries[0] if deliveries else None

    def receive_many(
        self, limit: int = 100, timeout: Duration | None = None, *, ack: Sequence[Delivery] = ()
    ) -> list[Delivery]:
        """Returns up to `limit` messages as soon as there is one, or [] after `timeout` seconds.

        Args:
            ack: Deliveries to acknowledge in the same round trip.
        """
        whole("limit", limit, 1)
        self._buffer.check_process()
        timeout_s = arguments.timeout("timeout", timeout)
        deadline = None if timeout_s is None else monotonic() + timeout_s
        handled = [delivery._prefetched for delivery in ack]  # noqa: SLF001
        complete = [message.entry for message in handled if message.acknowledge()]
        try:
            messages = self._receive(limit, deadline, settlements(SETTLEMENT.ACK, complete))
        except BaseException as error:
            for entry in complete:
                # The ack may not have reached Redis, so allow it to be sent again. A duplicate is
                # harmless.
                entry.undo()
            # If another thread closed the client, return no messages instead of raising. Still
            # raise if the caller passed acks, since they may not have been sent.
            was_closed = self._closed and isinstance(error, CoordqError)
            if ack or not was_closed:
                raise
            messages = []
        return [Delivery(self._buffer, self._ack, prefetched) for prefetched in messages]

    def _receive(
        self, limit: int, deadline: float | None, settled: Settled
    ) -> list[PrefetchedMessage]:
        """Sends the acks in `settled`, then waits for messages until the deadline."""
        while True:
            try:
                with self._lock:
                    if self._closed:
                        self._buffer.settle(settled)
                        return []
                    # Pass a copy, so that we still have the acks for a retry. `fetch` removes them
                    # from its dict even if sending fails.
                    messages, wait_s = self._take_or_fetch(limit, dict(settled))
                settled = {}
                if messages:
                    return messages
                if wait_s > 0:
                    left_s = BLOCK_S if deadline is None else deadline - monotonic()
                    if left_s <= 0:
                        return []
                    self._block(min(left_s, wait_s))
            except RedisUnreachable as error:
                self._buffer.pause_in_outage(error)
                if not settled and deadline is not None and monotonic() >= deadline:
                    return []

    def _take_or_fetch(self, limit: int, settled: Settled) -> tuple[list[PrefetchedMessage], float]:
        """Returns (messages, seconds).

        If there are no messages, wait that long before trying again.
        """
        buffer = self._buffer
        wait_s = 0.0
        if not buffer.messages:
            wait_s = buffer.fetch(limit, settled)
        elif settled:
            self._buffer.settle(settled)
        messages = buffer.take_ready(limit) or buffer.take(limit)
        if buffer.messages and not self._has_prefetched.is_set():
            self._has_prefetched.set()
        return messages, 0 if buffer.messages else wait_s

    def __iter__(self) -> Iterator[Delivery]:
        while not self._closed:
            delivery = self.receive(BLOCK_S)
            if delivery is not None:
                yield delivery

    def _maintain(self) -> bool:
        """Sends heartbeats and gives back stale prefetched messages. Returns False when closed."""
        # Ignore errors in the background. If the problem persists, `receive` raises it.
        with self._lock, suppress(CoordqError):
            if not self._closed:
                self._has_prefetched.clear()
                self._buffer.maintain()
                if self._buffer.messages:
                    self._has_prefetched.set()
        return not self._closed

    @waiting()
    def _block(self, wait_s: float) -> None:
        """Blocks until a publisher signals a new message, or until the wait times out.

        Each call waits on one shard, taking the shards in rotation.
        """
        self._blocking_shard = (self._blocking_shard + 1) % self._shards
        block_s = max(0.001, wait_s / self._shards)
        root = keys.root(self._namespace, self._blocking_shard)
        words = ("BZPOPMIN", bus_keys.marker(root, self.group.name), blocking(block_s))
        self._engine.execute(self._blocking_shard, *words, timeout_s=block_s)

    # -- Acknowledging messages --------------------------------------------------------------------

    def ack_many(self, deliveries: Sequence[Delivery]) -> None:
        """Acknowledges many messages in one round trip per shard."""
        self._buffer.ack_many([delivery._prefetched for delivery in deliveries])  # noqa: SLF001

    def _ack(self, entry: HeldEntry) -> None:
        """Acknowledges an entry."""
        self._buffer.settle(settlements(SETTLEMENT.ACK, [entry]))

    # -- Closing the subscription ------------------------------------------------------------------

    def close(self) -> None:
        """Releases unacknowledged messages, and deletes the group if it is private.

        Any thread may call this method. A thread that is waiting in `receive` returns within two
        seconds. In a forked process, this does nothing.
        """
        if self._buffer.is_inherited:
            return
        with self._lock:
            if not self._closed:
                self._closed = True
                self._has_prefetched.set()
                self._buffer.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _keep_maintained(
    method: weakref.WeakMethod[Callable[[], bool]], has_prefetched: Event, every_s: float
) -> None:
    """Runs a subscription's `_maintain` periodically, until it is closed or garbage-collected."""
    while True:
        if has_prefetched.wait(every_s):
            sleep(PREFETCH_S / 2)
        maintain = method()
        if maintain is None or not maintain():
            return
        del maintain  # Drop the strong reference, so that the subscription can be collected.
