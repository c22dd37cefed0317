# Generated from ../prefetch_buffer.py by scripts/generate: do not edit.
"""Buffers the messages that a subscription has fetched but not yet handed to the application.

A message passes through three steps:

1. `fetch` reads it from Redis into the buffer.
2. `take` hands it to the application.
3. `settle` reports its outcome to Redis, such as an ack or a nack.

A message that is not taken within PREFETCH_S goes back to the group, and that delivery is not
counted. A slow consumer therefore does not keep work from idle consumers.

`accept`, `delivered` and `returned` are hooks for the subclass in `causal/order.py`.
"""

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, Final
from uuid import uuid4

from coordq.base.clock import monotonic
from coordq.base.number_validation import whole
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.call import BLOCK_S, Call, chunks
from coordq.engine.codes import SETTLEMENT
from coordq.engine.sync_concurrency import sleep
from coordq.engine.sync_engine import Engine
from coordq.errors import ClientClosed, NotReplicated, RedisUnreachable
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, wants_events
from coordq.fleet.bus.calls.receive import (
    EVENTS,
    ReceivedEntry,
    ReceiveResult,
    Settlement,
    ack_and_receive,
    extend_visibility,
    settle_all,
    start_deliveries,
)
from coordq.fleet.bus.model import Message
from coordq.fleet.bus.sessions.calls import reject_question
from coordq.fleet.bus.subscriptions._sync.group_member import HEARTBEAT_S, GroupMember
from coordq.fleet.bus.subscriptions.received_messages import (
    HeldEntry,
    PrefetchedMessage,
    Settled,
    read_messages,
    settlements,
)
from coordq.work.process.redis_outages import OUTAGE_PAUSE_S, OutageLog

PREFETCH: Final = 16
PREFETCH_MAX: Final = 500
START_PAGE: Final = 200
PREFETCH_S: Final = 0.1
"""How long a message may wait in the buffer. Redis adds this to its visibility timeout."""
GAP: Final = f"{EVENTS}bus.gap"
"""The pseudo-stream (`ReceivedEntry.place`) of the notice that a consumer has missed events.

No such stream exists in Redis.
"""
EVENTS_EVERY_S: Final = 0.25
"""The polling interval for messages whose arrival does not wake the subscription.

These are coordq's own events, and messages to an absent agent that the subscriber stands in for.
"""
UNREADABLE: Final = "coordq did not write it"

_log = logging.getLogger("coordq")


class PrefetchBuffer:
    """The fetched messages of one consumer, and the operations of its subscription.

    Only `settle` may run at the same time as another operation.
    """

    def __init__(self, engine: Engine, member: GroupMember, prefetch: int) -> None:
        self._engine = engine
        self.member = member
        self.consumer = member.consumer
        self.prefetch = min(whole("prefetch", prefetch, 1), PREFETCH_MAX)
        self.messages: deque[PrefetchedMessage] = deque()
        self._returned_questions: list[tuple[Message, str, str]] = []
        """The questions rejected by the topology that still need an error reply.

        Each item is (message, group, reason).
        """
        self.next_shard = 0
        """The shard that the next fetch asks first."""
        self._fetched = 0
        """How many entries the last fetch brought."""
        self._fetched_s = self._heartbeat_s = monotonic()
        self._pid = os.getpid()
        self.waits_for_redis = True
        """Whether calls are retried until a Redis outage ends.

        `close` sets this to False, so that the program can exit during an outage.
        """
        self._outage = OutageLog(_log, meanwhile=f"subscription {member.group.name} waits")

    @property
    def is_inherited(self) -> bool:
        """Whether this buffer was inherited through a fork from the process that owns it."""
        return self._pid != os.getpid()

    def check_process(self) -> None:
        """Raises ClientClosed in a forked process."""
        if self.is_inherited:
            raise ClientClosed("This subscription was opened before a fork. Subscribe again.")

    @property
    def group(self) -> ConsumerGroup:
        """The consumer group."""
        return self.member.group

    def open(self) -> None:
        """Joins the group."""
        self.member.join()

    def close(self) -> None:
        """Releases all messages, and leaves the group."""
        self.waits_for_redis = False
        self.settle(self.drain())
        self.member.leave()

    def pause_in_outage(self, error: RedisUnreachable) -> None:
        """Logs an outage once and pauses before a retry.

        Raises `error` if retrying is not allowed.
        """
        # Never retry after NotReplicated. The primary did run the fetch, and counted a delivery of
        # each message, so retries would use up the messages' `max_deliveries`.
        if not self.waits_for_redis or isinstance(error, NotReplicated):
            raise error
        self._outage.failed(error)
        sleep(OUTAGE_PAUSE_S)

    def retry_in_outage[T](self, send: Callable[..., T], *args: Any) -> T:
        """Repeats a call until Redis answers it, or the subscription closes."""
        while True:
            try:
                return send(*args)
            except RedisUnreachable as error:
                self.pause_in_outage(error)

    def settle(self, settled: Settled) -> None:
        """Sends settlements, such as acks and nacks, to their shards."""
        for shard, of_shard in settled.items():
            if of_shard:
                nonce = uuid4().hex
                self._engine.run(
                    ack_and_receive(
                        shard, self.consumer, (), limit=0, nonce=nonce, settlements=of_shard
                    )
                )

    def ack_many(self, messages: Sequence[PrefetchedMessage]) -> None:
        """Acknowledges messages, in one round trip per shard."""
        complete = [message.entry for message in messages if message.acknowledge()]
        try:
            self.retry_in_outage(self.settle, settlements(SETTLEMENT.ACK, complete))
        except BaseException:
            for entry in complete:
                entry.undo()
            raise

    def give_back(self, messages: Sequence[PrefetchedMessage]) -> None:
        """Returns unprocessed messages to the group without counting their delivery."""
        self.messages.extend(messages)
        self.settle(self.drain())

    def extend_visibility(self, entry: HeldEntry) -> bool:
        """Restarts an entry's visibility timeout.

        Returns False if this consumer no longer holds the entry.
        """
        call = extend_visibility(entry.shard, self.consumer, [entry.received])
        lost = self.retry_in_outage(self._engine.run, call)
        if lost:
            return False
        entry.since = monotonic()
        return True

    def send_reply(self, call: Call[Any], kind: str) -> None:
        """Runs the call for a reply of the kind "part", "last" or "error"."""
        # Partial replies are not retried, since a late retry could deliver a duplicate.
        if kind == "part":
            self._engine.run(call)
        else:
            self.retry_in_outage(self._engine.run, call)

    def fetch(self, limit: int, settled: Settled) -> float:
        """Fetches from one shard after another until the buffer contains `limit` messages.

        The acks and nacks in `settled` are sent in the same calls. Returns how many seconds to wait
        before the next fetch.
        """
        must_poll = wants_events(self.group) or self.member.stand_ins.replaced
        wait_s = EVENTS_EVERY_S if must_poll else BLOCK_S
        want = max(limit, self._batch_size())
        first = self.next_shard
        shards = self.member.shards
        self._fetched = 0
        for shard in (*range(first, shards), *range(first)):
            if len(self.messages) >= limit:
                break
            self.next_shard = (shard + 1) % shards
            amount = want - len(self.messages)
            taken = self.member.receive(shard, amount, settled.pop(shard, ()))
            self._fetched += len(taken.entries)
            self.settle({shard: self.add(shard, taken)})
            self._answer_returned()
            if taken.entries or taken.more:
                wait_s = 0
            elif taken.next_due_ms is not None:
                wait_s = min(wait_s, max(1, taken.next_due_ms) / 1000)
        # Send the acks and nacks for the shards that the loop did not reach.
        self.settle(settled)
        self._outage.answered()
        self._fetched_s = monotonic()
        return wait_s

    def _batch_size(self) -> int:
        """Returns how many messages to prefetch.

        The batch should take half of PREFETCH_S to handle, judging by the speed of the last batch.
        """
        # Assume that the last batch took at least PREFETCH_S / 4. This caps `growth` at 2, so the
        # batch size at most doubles.
        last_batch_took_s = max(monotonic() - self._fetched_s, PREFETCH_S / 4)
        growth = PREFETCH_S / 2 / last_batch_took_s
        return min(self.prefetch, int(self._fetched * growth))

    def take_ready(self, limit: int) -> list[PrefetchedMessage]:
        """The fast path of `take`. Returns [] if any of the messages needs a call to Redis."""
        batch = list(islice(self.messages, limit))
        stale_since = self.stale_since()
        for prefetched in batch:
            entry = prefetched.entry
            if entry.since < stale_since or entry.lost or not entry.received.counted:
                return []
        for _ in batch:
            if not self.messages:  # A Unix signal handler has closed the subscription.
                return []
            self.messages.popleft().entry.started = True
        return batch

    def take(self, limit: int) -> list[PrefetchedMessage]:
        """Removes up to `limit` messages for delivery. After an error, they remain buffered.

        Each returned message counts as delivered, and has its full visibility timeout left.
        """
        batch = list(islice(self.messages, limit))
        stale_since = self.stale_since()
        # Check with Redis before delivering an entry in two cases:
        # - The entry was buffered for so long that another consumer may have received it.
        # - Redis has not yet counted this delivery towards `max_deliveries`.
        unsure = [
            prefetched.entry
            for prefetched in batch
            if prefetched.entry.since < stale_since or not prefetched.entry.received.counted
        ]
        if unsure:
            self._start(unsure)
        # Check the buffer's length again. A Unix signal handler may have closed the subscription in
        # the meantime, which empties the buffer.
        for _ in range(min(len(batch), len(self.messages))):
            prefetched = self.messages.popleft()
            if prefetched.entry.lost:
                self.returned(prefetched)
            else:
                prefetched.entry.started = True
                self.delivered(prefetched)
        return [
            prefetched
            for prefetched in batch
            if prefetched.entry.started and not prefetched.entry.lost
        ]

    def _start(self, entries: Sequence[HeldEntry]) -> None:
        """Tells Redis that prefetched entries are now being handed to the application.

        Sets `lost` on the entries that this consumer no longer holds.
        """
        for shard in {entry.shard for entry in entries}:
            held = [
                entry for entry in entries if entry.shard == shard and entry.received.place != GAP
            ]
            for page in chunks(held, START_PAGE):
                started = self._engine.run(
                    start_deliveries(shard, self.consumer, [entry.received for entry in page])
                )
                for entry, is_started in zip(page, started, strict=True):
                    entry.lost = not is_started and not entry.settled

    def maintain_every_s(self) -> float:
        """Returns how often `maintain` is needed while the buffer is empty."""
        return HEARTBEAT_S

    def maintain(self) -> None:
        """Sends heartbeats and gives back stale prefetched messages. Runs in the background."""
        self._maintain_messages()
        if monotonic() - self._heartbeat_s >= HEARTBEAT_S:
            self._heartbeat_s = monotonic()
            self.member.heartbeat()

    def _maintain_messages(self) -> None:
        """Returns stale prefetched messages to the group without counting their delivery."""
        if self.messages and self._fetched_s < monotonic() - PREFETCH_S:
            # Deduplicate by identity, since several events can share one entry.
            unused = {
                id(prefetched.entry): prefetched.entry
                for prefetched in self.messages
                if not prefetched.entry.started and prefetched.entry.received.place != GAP
            }
            self.settle(settlements(SETTLEMENT.RETURN, list(unused.values())))
            self.messages = deque(
                prefetched for prefetched in self.messages if id(prefetched.entry) not in unused
            )

    def add(self, shard: int, fetched: ReceiveResult) -> list[Settlement]:
        """Buffers fetched messages.

        Returns the `Settlement` actions that drop or dead-letter the undeliverable entries. The
        caller must send them to Redis.
        """
        unreadable: list[ReceivedEntry] = []
        now = monotonic()
        accept = self.accept
        reads_mailbox = bool(self.member.stand_ins.mailboxes)
        withheld: list[Settlement] = []
        for received in fetched.entries:
            entry = HeldEntry(received, shard, 1, now)
            try:
                if received.place[0] != EVENTS:
                    message = received.message()
                    if reads_mailbox and (settled := self._withhold(received, message)):
                        withheld += settled
                    else:
                        accept(PrefetchedMessage(message, entry))
                    continue
                events = [
                    PrefetchedMessage(message, entry) for message in read_messages(shard, received)
                ]
            except READ_ERRORS:
                events = []
            if not events:
                unreadable.append(received)
            entry.open_messages = len(events)
            self.messages += events
        return withheld + settle_all(SETTLEMENT.DEAD_LETTER, unreadable, reason=UNREADABLE)

    def _withhold(self, received: ReceivedEntry, message: Message) -> list[Settlement]:
        """Returns the action that drops or dead-letters an undeliverable mailbox message.

        Returns [] if the message may be delivered.
        """
        stand_ins = self.member.stand_ins
        if reason := stand_ins.drop_reason(received, message):
            return settle_all(SETTLEMENT.DROP, [received], reason=reason)
        if reason := stand_ins.return_reason(received.group, message):
            if message.reply_to:
                self._returned_questions.append((message, received.group, reason))
            return settle_all(SETTLEMENT.DEAD_LETTER, [received], reason=reason)
        return []

    def _answer_returned(self) -> None:
        """Sends an error reply for each question that the topology has rejected."""
        while self._returned_questions:
            message, group, reason = self._returned_questions.pop()
            self.send_reply(reject_question(message, group, reason), "error")

    def accept(self, prefetched: PrefetchedMessage) -> None:
        """Keeps one message for delivery."""
        self.messages.append(prefetched)

    def delivered(self, prefetched: PrefetchedMessage) -> None:
        """A hook that is called when a message is delivered."""

    def returned(self, prefetched: PrefetchedMessage) -> None:
        """A hook that is called when a message goes back to the group for redelivery."""

    def stale_since(self) -> float:
        """Returns the monotonic time before which a fetched message counts as stale.

        A stale message needs its visibility timeout renewed before the application gets it.
        """
        return monotonic() - PREFETCH_S

    def drain(self) -> Settled:
        """Empties the buffer. Returns the actions that hand its messages back to the group."""
        entries = {id(prefetched.entry): prefetched.entry for prefetched in self.messages}
        self.messages.clear()
        return settlements(
            SETTLEMENT.RETURN, [entry for entry in entries.values() if entry.finish()]
        )
