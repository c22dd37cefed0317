"""Receives messages of a consumer group, for code that blocks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from threading import RLock
from typing import Any, Self
from uuid import uuid4

from coordq.bus.consumer_group import ConsumerGroup
from coordq.bus.message import Message
from coordq.bus.receive import ReceiveResult, ack_and_receive, extend_visibility
from coordq.bus.session import reply_to
from coordq.client import arguments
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
from coordq.client.sync_api.base import APIBase
from coordq.client.sync_api.delivery import Delivery
from coordq.clock import monotonic
from coordq.engine import bus_keys, keys
from coordq.engine.call import blocking
from coordq.engine.sync_engine import Engine
from coordq.errors import GroupNotFound


class Subscription(APIBase):
    """A consumer of a group. Thread-safe. Use it with `with`, and iterate over it."""

    def __init__(self, engine: Engine, group: ConsumerGroup, consumer: str, prefetch: int) -> None:
        super().__init__(engine)
        self._buffer = PrefetchBuffer(group, consumer, prefetch)
        self._lock = RLock()
        self._blocking_shard = 0
        self._closed = False
        self._run(bus.add_group(engine.shards, group, only_new=not group.patterns))

    @property
    def group(self) -> ConsumerGroup:
        """The consumer group."""
        return self._buffer.group

    def open(self) -> Self:
        """Does nothing: the group was created with this object."""
        return self

    # -- receive -------------------------------------------------------------------------------

    def receive(self, timeout: float | None = None) -> Delivery | None:
        """Returns the next message, or None after `timeout` seconds. None: waits without limit."""
        found = self.receive_many(1, timeout)
        return found[0] if found else None

    def receive_many(
        self, limit: int = 100, timeout: float | None = None, *, ack: Sequence[Delivery] = ()
    ) -> list[Delivery]:
        """Returns up to `limit` messages as soon as there is one, or [] after `timeout` seconds.

        ack: acknowledges these in the same round trip.
        """
        timeout_s = arguments.timeout("timeout", timeout)
        deadline = None if timeout_s is None else monotonic() + timeout_s
        settled = settlements("a", [each.entry for each in ack if each.entry.ack_one()])
        with self._lock:
            while True:
                found = self._from_buffer(limit)
                if found:
                    self.settle(settled)
                    return found
                wait_s = self._fetch(limit, settled)
                settled = {}
                if self._buffer.messages:
                    continue
                left_s = BLOCK_S if deadline is None else deadline - monotonic()
                if left_s <= 0:
                    return []
                self._block(min(left_s, wait_s))

    def __iter__(self) -> Iterator[Delivery]:
        while not self._closed:
            delivery = self.receive(BLOCK_S)
            if delivery is not None:
                yield delivery

    def _from_buffer(self, limit: int) -> list[Delivery]:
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
                if last.entry.since < stale_since and not self.extend_visibility(last):
                    buffer.returned(found.pop())
        except BaseException:  # such as an unreachable Redis: the next caller receives them
            messages.extendleft(reversed(found))
            raise
        for prefetched in found:
            buffer.delivered(prefetched)
        return [Delivery(self, prefetched) for prefetched in found]

    # -- fetch ---------------------------------------------------------------------------------

    def _fetch(self, limit: int, settled: Settled) -> float:
        """Asks each shard in turn. Returns for how many seconds to block if nothing came."""
        wait_s, want = BLOCK_S, max(self._buffer.prefetch, limit)
        for shard in range(self._shards):
            call = self._buffer.fetch(shard, want, settled.get(shard, ()))
            taken: ReceiveResult = self._engine.run(call)
            if taken.missing_groups:
                if not self.group.ephemeral:
                    raise group_ended(self.group)
                # this consumer was away for so long that its group was removed
                self._run(bus.add_group(self._shards, self.group))
            self.settle({shard: self._buffer.add(shard, taken)})
            if taken.next_due_ms is not None:
                wait_s = min(wait_s, taken.next_due_ms / 1000)
        return wait_s

    def _block(self, wait_s: float) -> None:
        """Waits to be woken, on one shard after the other."""
        self._blocking_shard = (self._blocking_shard + 1) % self._shards
        block_s = max(0.001, wait_s / self._shards)
        if self.group.wants_events:  # events wake nobody
            block_s = min(block_s, EVENTS_EVERY_S)
        root = keys.root(self._namespace, self._blocking_shard)
        words = ("BZPOPMIN", bus_keys.marker(root, self.group.name), blocking(block_s))
        self._engine.execute(self._blocking_shard, *words, timeout_s=block_s)

    # -- acknowledge ---------------------------------------------------------------------------

    def ack_many(self, deliveries: Sequence[Delivery]) -> None:
        """Acknowledges many messages in one round trip per shard."""
        entries = [each.entry for each in deliveries if each.entry.ack_one()]
        try:
            self.settle(settlements("a", entries))
        except BaseException:
            for entry in entries:
                entry.undo()
            raise

    def ack(self, entry: EntryAck) -> None:
        """Acknowledges an entry."""
        self.settle(settlements("a", [entry]))

    def settle(self, settled: Settled) -> None:
        """Tells Redis what became of entries."""
        for shard, each in settled.items():
            if each:
                self._engine.run(
                    ack_and_receive(
                        shard,
                        self._buffer.consumer,
                        (),
                        limit=0,
                        nonce=uuid4().hex,
                        settlements=each,
                    )
                )

    def extend_visibility(self, prefetched: PrefetchedMessage) -> bool:
        """Keeps a message for another visibility timeout. False: another consumer has it."""
        entry = prefetched.entry
        if (
            self._engine.run(extend_visibility(entry.shard, self._buffer.consumer, [entry.given]))
            == 0
        ):
            return False
        entry.since = monotonic()
        return True

    def returned(self, prefetched: PrefetchedMessage) -> None:
        """Notes that a message was not handled and will come again."""
        self._buffer.returned(prefetched)

    def reply(
        self, message: Message, body: Any, number: int, how: str, *, sender: str, nonce: str
    ) -> None:
        """Sends a reply. Raises InvalidMessage when the message is no question."""
        group = self.group.name
        self._engine.run(
            reply_to(message, body, group, number=number, kind=how, sender=sender, nonce=nonce)
        )

    # -- close ---------------------------------------------------------------------------------

    def close(self) -> None:
        """Gives back the messages that were not received. A group without a name ends."""
        if self._closed:
            return
        self._closed = True
        with self._lock:
            self.settle(self._buffer.drain())
            for shard in range(self._shards):  # other consumers receive what this one holds at once
                self._engine.run(self._buffer.leave(shard))
            if self.group.ephemeral:
                with suppress(GroupNotFound):
                    self._run(bus.delete_group(self._shards, self.group.name))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
