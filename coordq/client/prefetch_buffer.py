"""Messages that a consumer has fetched and not delivered yet, shared by both clients."""

from __future__ import annotations

import os
import socket
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final
from uuid import uuid4

from coordq.bus.channel import mailbox
from coordq.bus.consumer_group import ConsumerGroup, new_group
from coordq.bus.message import Message
from coordq.bus.receive import (
    EVENTS,
    ReceivedEntry,
    ReceiveResult,
    Settlement,
    ack_and_receive,
    settle_all,
    start_deliveries,
)
from coordq.causal_clock import MissingMessage
from coordq.client.group_member import HEARTBEAT_S, GroupMember
from coordq.client.operations.operation import BLOCK_S, Operation, chunks
from coordq.clock import monotonic
from coordq.errors import InvalidOption
from coordq.number_validation import whole
from coordq.stored_data import READ_ERRORS
from coordq.work.events import read_entry

PREFETCH: Final = 16
PREFETCH_MAX: Final = 500
PREFETCH_S: Final = 0.1
"""For so long a message may wait in the buffer: Redis adds this to its visibility timeout."""
GAP: Final = "ebus.gap"
"""The stream name of the notice that events were missed. Redis does not store that notice."""
REDELIVERY_S: Final = 1.0
REDELIVERY_MAX_S: Final = 60.0
EVENTS_EVERY_S: Final = 0.25
"""How often to fetch events: nothing wakes those who wait for them."""
UNREADABLE: Final = "coordq did not write it"


@dataclass(slots=True)
class EntryAck:
    """The state of a stream entry, which is acknowledged when all its messages are."""

    given: ReceivedEntry
    shard: int = 0
    open_messages: int = 1
    since: float = 0.0
    """When its visibility timeout began, by `clock.monotonic`."""
    settled: bool = False
    started: bool = False
    """Whether a handler has got one of its messages."""
    lost: bool = False
    """Whether it went back to the group while it was in the buffer."""

    def ack_one(self) -> bool:
        """Counts an acknowledged message. Returns whether the entry is to be acknowledged now."""
        self.open_messages -= 1
        return self.open_messages <= 0 and self.finish()

    def undo(self) -> None:
        """Reopens the entry, because Redis was not told."""
        self.open_messages, self.settled = max(1, self.open_messages + 1), False

    def finish(self) -> bool:
        """Settles the entry. Returns False if it was settled before."""
        was_settled, self.settled = self.settled, True
        return not was_settled


Settled = dict[int, list[Settlement]]
"""By shard."""


def settlements(verdict: str, entries: Sequence[EntryAck], **more: Any) -> Settled:
    """Builds what each shard is told about entries: one verdict for all."""
    by_shard: dict[int, list[ReceivedEntry]] = {}
    for entry in entries:
        by_shard.setdefault(entry.shard, []).append(entry.given)
    return {shard: settle_all(verdict, given, **more) for shard, given in by_shard.items()}


@dataclass(slots=True)
class PrefetchedMessage:
    """A message that was fetched, and the entry that holds it."""

    message: Message
    entry: EntryAck
    missing: tuple[MissingMessage, ...] = ()
    """In causal order: predecessors that did not come."""


def consumer_group(patterns: Sequence[str], name: str | None, **options: object) -> ConsumerGroup:
    """Returns the group that a subscription reads.

    The pattern `@<agent>` stands for that agent's mailbox, and names the group. Without a name the
    group belongs to this consumer alone, and ends with it. Raises InvalidInput (invalid-topic,
    invalid-name), InvalidOption.
    """
    mailboxes = [pattern for pattern in patterns if isinstance(pattern, str) and pattern[:1] == "@"]
    topics = [pattern for pattern in patterns if pattern not in mailboxes]
    if len(mailboxes) > 1 or (mailboxes and name not in {None, mailboxes[0]}):
        raise InvalidOption(
            f"A mailbox has a group of its own: subscribe to {mailboxes[0]!r} separately.",
            option="group",
        )
    if not patterns and name is None:
        raise InvalidOption("Subscribe to at least one pattern, or name an existing group.")
    if mailboxes:
        return new_group(mailbox(mailboxes[0][1:]), *topics, **options)
    if name is None:
        return replace(new_group(f"sub-{uuid4().hex[:16]}", *topics, **options), ephemeral=True)
    return new_group(name, *topics, **options)


def new_consumer_name() -> str:
    """Makes a unique name for a consumer."""
    host = socket.gethostname().partition(".")[0] or "host"
    return f"{host}-{os.getpid()}-{uuid4().hex[:8]}"


def redelivery_delay_ms(delay: float | None, attempt: int) -> int:
    """Returns `delay` in ms; by default a second, doubled with each attempt, at most a minute."""
    if delay is None:
        delay = min(REDELIVERY_MAX_S, REDELIVERY_S * 2 ** min(attempt - 1, 10))
    return round(delay * 1000)


class PrefetchBuffer:
    """The fetched messages of one consumer, and the operations of its subscription.

    Only `settle` may run at the same time as another operation.
    """

    def __init__(self, member: GroupMember, prefetch: int) -> None:
        self.member = member
        self.consumer = member.consumer
        self.prefetch = min(whole("prefetch", prefetch, 1), PREFETCH_MAX)
        self.messages: deque[PrefetchedMessage] = deque()
        self.next_shard = 0
        """The shard that the next fetch asks first."""
        self._fetched = 0
        self._fetched_s = self._heartbeat_s = monotonic()

    @property
    def group(self) -> ConsumerGroup:
        """The consumer group."""
        return self.member.group

    def open(self) -> Operation[None]:
        """Joins the group."""
        yield from self.member.join()

    def close(self) -> Operation[None]:
        """Gives back all messages, and leaves the group."""
        yield from self.settle(self.drain())
        yield from self.member.leave()

    def settle(self, settled: Settled) -> Operation[None]:
        """Tells Redis what became of entries."""
        for shard, each in settled.items():
            if each:
                nonce = uuid4().hex
                yield ack_and_receive(
                    shard, self.consumer, (), limit=0, nonce=nonce, settlements=each
                )

    def fetch(self, limit: int, settled: Settled) -> Operation[float]:
        """Asks the shards in turn until it has `limit` messages, and settles `settled` on the way.

        Returns for how many seconds to wait if nothing came.
        """
        wait_s = EVENTS_EVERY_S if self.group.wants_events else BLOCK_S
        want, first, shards = max(limit, self._batch_size()), self.next_shard, self.member.shards
        self._fetched = 0
        for shard in (*range(first, shards), *range(first)):
            if len(self.messages) >= limit:
                break
            self.next_shard = (shard + 1) % shards
            amount = want - len(self.messages)
            taken = yield from self.member.receive(shard, amount, settled.pop(shard, ()))
            self._fetched += len(taken.entries)
            yield from self.settle({shard: self.add(shard, taken)})
            if taken.entries or taken.more:
                wait_s = 0
            elif taken.next_due_ms is not None:
                wait_s = min(wait_s, max(1, taken.next_due_ms) / 1000)
        yield from self.settle(settled)
        self._fetched_s = monotonic()
        return wait_s

    def _batch_size(self) -> int:
        """Returns how many messages the consumer takes in half of PREFETCH_S, by its last batch."""
        growth = PREFETCH_S / 2 / max(monotonic() - self._fetched_s, PREFETCH_S / 4)
        return min(self.prefetch, int(self._fetched * growth))

    def take_ready(self, limit: int) -> list[PrefetchedMessage]:
        """Like `take`, but takes none if one needs a call to Redis, which is rare."""
        found, stale_since = list(islice(self.messages, limit)), self.stale_since()
        for each in found:
            if each.entry.since < stale_since or each.entry.lost or not each.entry.given.counted:
                return []
        for _ in found:
            if not self.messages:  # a signal handler has closed it
                return []
            self.messages.popleft().entry.started = True
        return found

    def take(self, limit: int) -> Operation[list[PrefetchedMessage]]:
        """Takes up to `limit` messages for a handler. After an error all are still here.

        Each counts as delivered, and has its whole visibility timeout left.
        """
        found, stale_since = list(islice(self.messages, limit)), self.stale_since()
        unsure = [
            each.entry
            for each in found
            if each.entry.since < stale_since or not each.entry.given.counted
        ]
        if unsure:
            yield from self._start(unsure)
        for _ in range(min(len(found), len(self.messages))):  # a signal handler may have closed it
            prefetched = self.messages.popleft()
            if prefetched.entry.lost:
                self.returned(prefetched)
            else:
                prefetched.entry.started = True
                self.delivered(prefetched)
        return [each for each in found if each.entry.started and not each.entry.lost]

    def _start(self, entries: Sequence[EntryAck]) -> Operation[None]:
        """Begins deliveries in Redis. Marks the entries that it does not hold any more."""
        for shard in {entry.shard for entry in entries}:
            held = [each for each in entries if each.shard == shard and each.given.place != GAP]
            for some in chunks(held):
                started = yield start_deliveries(shard, self.consumer, [one.given for one in some])
                for entry, is_started in zip(some, started, strict=True):
                    entry.lost = not is_started and not entry.settled

    def maintain_every_s(self) -> float:
        """Returns how often `maintain` is needed while the buffer is empty."""
        return HEARTBEAT_S

    def maintain(self) -> Operation[None]:
        """Sends heartbeats and gives back unused messages, also while the handler is busy."""
        yield from self._maintain_messages()
        if monotonic() - self._heartbeat_s >= HEARTBEAT_S:
            self._heartbeat_s = monotonic()
            yield from self.member.heartbeat()

    def _maintain_messages(self) -> Operation[None]:
        """Gives messages that have waited for too long back to the group, uncounted."""
        if self.messages and self._fetched_s < monotonic() - PREFETCH_S:
            unused = {
                id(each.entry): each.entry
                for each in self.messages
                if not each.entry.started and each.entry.given.place != GAP
            }
            yield from self.settle(settlements("r", list(unused.values())))
            self.messages = deque(each for each in self.messages if id(each.entry) not in unused)

    def add(self, shard: int, fetched: ReceiveResult) -> list[Settlement]:
        """Keeps fetched messages. Returns how to settle entries that cannot be read."""
        unreadable: list[ReceivedEntry] = []
        now, accept = monotonic(), self.accept
        for given in fetched.entries:
            entry = EntryAck(given, shard, 1, now)
            try:
                if given.place[0] != EVENTS:
                    accept(PrefetchedMessage(given.message(), entry))
                    continue
                found = [
                    PrefetchedMessage(message, entry) for message in read_messages(shard, given)
                ]
            except READ_ERRORS:
                found = []
            if not found:
                unreadable.append(given)
            entry.open_messages = len(found)
            self.messages += found
        return settle_all("d", unreadable, reason=UNREADABLE)

    def accept(self, prefetched: PrefetchedMessage) -> None:
        """Keeps one message for delivery."""
        self.messages.append(prefetched)

    def delivered(self, prefetched: PrefetchedMessage) -> None:
        """Notes that a message was delivered."""

    def returned(self, prefetched: PrefetchedMessage) -> None:
        """Notes that a message was given back to the group, and will come again."""

    def stale_since(self) -> float:
        """Returns the time before which fetched messages have less than a visibility timeout."""
        return monotonic() - PREFETCH_S

    def drain(self) -> Settled:
        """Empties the buffer. Returns how to give the messages back."""
        entries = {id(each.entry): each.entry for each in self.messages}
        self.messages.clear()
        return settlements("r", [entry for entry in entries.values() if entry.finish()])


def read_messages(shard: int, given: ReceivedEntry) -> Iterator[Message]:
    """Yields the messages of an entry: one, or one for each event in an entry of events."""
    if given.place[:1] != EVENTS or given.header:
        yield given.message()
        return
    for event in read_entry(shard, (given.entry_id.encode(), [b"e", given.body])):
        yield Message(
            id=f"{shard}/{given.entry_id}/{event.subject}",
            channel=given.place[1:],
            body=event.to_json(),
            kind="event",
            attempt=given.attempt,
        )
