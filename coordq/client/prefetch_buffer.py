"""Messages that a consumer has fetched and not delivered yet, shared by both clients."""

from __future__ import annotations

import os
import socket
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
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
)
from coordq.causal_clock import MissingMessage
from coordq.clock import monotonic
from coordq.engine.call import Call
from coordq.errors import GroupNotFound, InvalidOption
from coordq.number_validation import whole
from coordq.stored_data import READ_ERRORS
from coordq.work.events import read_entry

PREFETCH: Final = 16
PREFETCH_MAX: Final = 500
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
    group belongs to this consumer alone, and ends with it. Raises InvalidTopic, InvalidName,
    InvalidOption.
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


def group_ended(group: ConsumerGroup) -> GroupNotFound:
    """Makes the error for a group that was deleted while this consumer was subscribed."""
    return GroupNotFound(
        f"Group {group.name!r} was deleted, or was idle for too long: subscribe again.",
        group=group.name,
    )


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
    """The fetched messages of one consumer, and the calls that fetch more."""

    def __init__(self, group: ConsumerGroup, consumer: str, prefetch: int) -> None:
        self.group = group
        self.consumer = consumer
        self.prefetch = min(whole("prefetch", prefetch, 1), PREFETCH_MAX)
        self.messages: deque[PrefetchedMessage] = deque()
        self._joined: set[int] = set()

    def fetch(
        self, shard: int, want: int | None = None, settled: Sequence[Settlement] = ()
    ) -> Call[ReceiveResult]:
        """Makes the call that fetches up to `want` messages. Default: as set by `prefetch`."""
        amount = self.prefetch if want is None else want
        join = shard not in self._joined
        self._joined.add(shard)
        return ack_and_receive(
            shard,
            self.consumer,
            [self.group.name],
            limit=max(0, min(amount, PREFETCH_MAX)),
            nonce=uuid4().hex,
            settlements=settled,
            is_first_call=join,
        )

    def leave(self, shard: int) -> Call[ReceiveResult]:
        """Makes the call that gives back all that this consumer holds, also after a lost reply."""
        self._joined.discard(shard)
        return self.fetch(shard, 0)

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
        """Returns the time before which fetched messages may soon be given to another consumer."""
        return monotonic() - self.group.visibility_s / 3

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
