"""Helpers that subscriptions and listeners use to track, decode and acknowledge messages."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import uuid4

from coordq.engine.codes import CHANNEL, ENTRY_FIELD
from coordq.errors import InvalidOption
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, new_group
from coordq.fleet.bus.calls.receive import EVENTS, ReceivedEntry, Settlement, settle_all
from coordq.fleet.bus.causal.clock import MissingMessage
from coordq.fleet.bus.channel import mailbox
from coordq.fleet.bus.model import Message
from coordq.work.tasks.events.model import read_entry

REDELIVERY_S: Final = 1.0
REDELIVERY_MAX_S: Final = 60.0
Settled = dict[int, list[Settlement]]
"""The acks, nacks and other outcomes to send to Redis, by shard."""


@dataclass(slots=True)
class HeldEntry:
    """The state of a received stream entry, which holds one message or several events.

    The entry is acknowledged in Redis once all of its messages or events have been acknowledged.
    """

    received: ReceivedEntry
    shard: int = 0
    open_messages: int = 1
    """The number of unacknowledged messages in the entry. Only events share an entry."""
    since: float = 0.0
    """When the entry's visibility timeout began, in monotonic seconds."""
    settled: bool = False
    """Whether the entry's ack, nack or other outcome has been sent, or is being sent, to Redis."""
    started: bool = False
    """Whether any of the entry's messages has been delivered to the caller."""
    lost: bool = False
    """Whether Redis returned the entry to the group while it was still buffered."""

    def undo(self) -> None:
        """Reverts `finish`, so that an ack or nack that failed to send can be sent again."""
        self.settled = False

    def finish(self) -> bool:
        """Marks the entry as acked or nacked. Returns False if it was already marked."""
        was_settled = self.settled
        self.settled = True
        return not was_settled


def settlements(action: str, entries: Sequence[HeldEntry], **more: Any) -> Settled:
    """Builds the `Settlement` batches that apply one action, such as an ack, to all entries.

    The result is grouped by shard.
    """
    by_shard: dict[int, list[ReceivedEntry]] = {}
    for entry in entries:
        by_shard.setdefault(entry.shard, []).append(entry.received)
    return {shard: settle_all(action, received, **more) for shard, received in by_shard.items()}


@dataclass(slots=True)
class PrefetchedMessage:
    """A message that was fetched, and the entry that holds it."""

    message: Message
    entry: HeldEntry
    missing: tuple[MissingMessage, ...] = ()
    """With causal order, the predecessors of this message that did not arrive."""
    is_acknowledged: bool = False

    def acknowledge(self) -> bool:
        """Marks the message as acknowledged, and returns whether to send the ack to Redis now.

        A stream entry can hold several events, and Redis gets the entry's ack only once all of
        those events are acknowledged.
        """
        # Count each message once. Otherwise a repeated ack could complete an entry whose other
        # events are still unacknowledged.
        if not self.is_acknowledged:
            self.is_acknowledged = True
            self.entry.open_messages -= 1
        return self.entry.open_messages == 0 and self.entry.finish()


def consumer_group(patterns: Sequence[str], name: str | None, **options: object) -> ConsumerGroup:
    """Builds the consumer group for the arguments of `subscribe`.

    The pattern `@<agent>` selects that agent's mailbox, whose group is also named `@<agent>`. If
    there is neither such a pattern nor a `name`, the group is private and is deleted when the
    subscription closes.

    Raises InvalidInput (invalid-topic, invalid-name), InvalidOption.
    """
    mailboxes = [
        pattern
        for pattern in patterns
        if isinstance(pattern, str) and pattern[:1] == CHANNEL.MAILBOX
    ]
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
    """Generates a unique name for a consumer."""
    host = socket.gethostname().partition(".")[0] or "host"
    return f"{host}-{os.getpid()}-{uuid4().hex[:8]}"


def redelivery_delay_ms(delay: float | None, attempt: int) -> int:
    """Returns the redelivery delay in milliseconds, given `delay` in seconds.

    If `delay` is None, the delay starts at one second and doubles with each attempt, up to a
    minute.
    """
    if delay is None:
        doublings = min(attempt - 1, 10)
        delay = min(REDELIVERY_MAX_S, REDELIVERY_S * 2**doublings)
    return round(delay * 1000)


def read_messages(shard: int, received: ReceivedEntry) -> list[Message]:
    """Decodes an entry into its message, or into one message for each event that it contains."""
    if received.place[0] != EVENTS or received.header:
        return [received.message()]
    return [
        Message(
            id=f"{shard}/{received.entry_id}/{event.subject}",
            channel=received.place[1:],
            body=event.to_json(),
            kind="event",
            attempt=received.attempt,
        )
        for event in read_entry(shard, [received.entry_id, [ENTRY_FIELD.EVENTS, received.body]])
    ]
