"""The clocks that put messages in causal order, and the publisher state that produces them.

Each publisher numbers its messages. A message's *predecessors* are the messages that its publisher
had already sent or read. The message's clock lists them by channel, publisher and number, so a
consumer can ignore predecessors in channels that it does not subscribe to.

The design follows Birman, Schiper and Stephenson, "Lightweight Causal and Atomic Group Multicast"
(1991), with channels in place of their process groups. There are two refinements:

- A clock names the publisher's previous message explicitly, instead of implying that message 5
  follows message 4. If number 4 was allocated but never sent, no consumer waits for it. See dotted
  version vectors (Preguica et al. 2010).
- A clock omits indirect predecessors within a channel. If C follows B and B follows A, C lists only
  B, because a consumer that has delivered B has already waited for A.

That is enough for ordered delivery, but not to compare two arbitrary messages. For comparisons, a
clock also carries a `VectorClock`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, NamedTuple, Protocol
from uuid import uuid4

from coordq.base.clock import now_ms
from coordq.base.names import invalid_name
from coordq.base.process_local import ProcessLock
from coordq.errors import invalid_message

ENTRIES_MAX: Final = 64
"""The maximum number of predecessors in a new clock. The most recent are kept."""
BYTES_MAX: Final = 4096
"""The maximum encoded size of the predecessors in a new clock."""
PUBLISHERS_MAX: Final = 128
"""The maximum number of entries in a vector clock. The most recent are kept."""
TIME_MAX: Final = 2**53
READ_MAX: Final = 1024
"""The maximum number of predecessors accepted when parsing a clock."""
NAME_MAX: Final = 40
_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_:-]{0,39}\Z")
_ENTRY_OVERHEAD_BYTES: Final = 24
"""An upper bound on the bytes that a clock entry needs for its number and JSON punctuation."""

_log = logging.getLogger("coordq.causal")

Stream = tuple[str, str]
"""A (channel, publisher) pair, which identifies one publisher's messages in one channel."""


class CausalRelation(StrEnum):
    """How two messages or edits relate in the happened-before order (Lamport 1978)."""

    BEFORE = "before"
    AFTER = "after"
    CONCURRENT = "concurrent"
    """Neither author had seen the other's message or edit."""
    SAME = "same"
    UNKNOWN = "unknown"
    """The clocks cannot tell the order, because information was never recorded or was dropped."""


class MissingMessage(NamedTuple):
    """A message that has not arrived, although a later message depends on it."""

    channel: str
    publisher: str
    """The publisher's ID, as `<name>.<random part>`. See `CausalContext`."""
    number: int

    def __str__(self) -> str:
        return f"{self.publisher}#{self.number} in {self.channel}"


class VectorClock(NamedTuple):
    """A vector clock, which maps each publisher to the time of its latest known message.

    A message's vector covers the message itself and all messages that happened before it. See Fidge
    (1988) and Mattern (1989).

    The times are hybrid logical times (Kulkarni et al. 2014). A new time is greater than every time
    that the publisher has seen, and at least its wall clock in milliseconds. Clock skew never
    causes a wrong result.

    When a vector grows too large, the entries with the smallest times are dropped. They are the
    oldest, so this only affects comparisons with old messages.
    """

    times: Mapping[str, int]
    dropped_up_to: int = 0
    """The highest counter that was dropped to limit the clock's size, or 0 if none was dropped."""

    def merged(self, other: VectorClock) -> VectorClock:
        """Returns the entry-wise maximum of both clocks, keeping the latest 128 publishers."""
        times = dict(self.times)
        for publisher, time in other.times.items():
            if time > times.get(publisher, 0):
                times[publisher] = time
        dropped = max(self.dropped_up_to, other.dropped_up_to)
        if len(times) > PUBLISHERS_MAX:
            for publisher in sorted(times, key=times.__getitem__)[:-PUBLISHERS_MAX]:
                dropped = max(dropped, times.pop(publisher))
        return VectorClock(times, dropped)

    def advanced(self, publisher: str) -> VectorClock:
        """Returns the clock of the publisher's next message."""
        time = max(max(self.times.values(), default=0) + 1, now_ms())
        return self.merged(VectorClock({publisher: time}))

    def __str__(self) -> str:
        return " ".join(f"{publisher}={time}" for publisher, time in sorted(self.times.items()))


_UNKNOWN_PAST: Final = VectorClock({}, TIME_MAX)
"""The placeholder vector clock for a received message that carries no vector clock.

We cannot know which messages its publisher had seen. The placeholder makes comparisons report
"unknown" instead of wrongly reporting "concurrent".
"""


class CausalClock(NamedTuple):
    """The position of a message in the causal order: its number, and its predecessors."""

    publisher: str
    number: int
    """The publisher's sequence number for the message. The sequence may have gaps."""
    after: Mapping[Stream, int]
    """The messages that must be delivered before this message.

    Maps each (channel, publisher) to the number of the latest message that the sender had sent or
    read.
    """
    vector: VectorClock | None = None

    def compare(self, other: CausalClock) -> CausalRelation:
        """Returns the causal relation of this clock's message to the other clock's message."""
        if self.publisher == other.publisher:
            if self.number == other.number:
                return CausalRelation.SAME
            return CausalRelation.BEFORE if self.number < other.number else CausalRelation.AFTER
        is_before = _precedes(self, other)
        is_after = _precedes(other, self)
        if is_before:
            return CausalRelation.BEFORE
        if is_after:
            return CausalRelation.AFTER
        is_undecided = is_before is None or is_after is None
        return CausalRelation.UNKNOWN if is_undecided else CausalRelation.CONCURRENT

    def __str__(self) -> str:
        return f"{self.publisher}#{self.number} [{self.vector or ''}]"

    def text(self, channel: str) -> bytes:
        """Encodes the clock of a message in `channel` as JSON.

        The format is `[publisher, number, after, *vector]`, and `after` has the form `{channel:
        {publisher: number}}`. To save space, the key "" stands for the message's own channel or
        publisher.

        For example, `["ann", 5, {"": {"": 4, "bob": 2}}]` is ann's message 5. It follows her
        message 4 and bob's message 2, both in the same channel.
        """
        after: dict[str, dict[str, int]] = {}
        for (their_channel, publisher), number in self.after.items():
            numbers = after.setdefault("" if their_channel == channel else their_channel, {})
            numbers["" if publisher == self.publisher else publisher] = number
        fields = [self.publisher, self.number, after, *(self.vector or ())]
        return json.dumps(fields, separators=(",", ":")).encode()


def _precedes(first: CausalClock, second: CausalClock) -> bool | None:
    """Returns whether the first message happened before the second.

    Returns None if the clocks cannot tell.
    """
    if first.vector is None or second.vector is None:
        return None
    time = first.vector.times[first.publisher]
    if second.vector.times.get(first.publisher, 0) >= time:
        return True
    if time <= second.vector.dropped_up_to:
        # The order is unknown. The second clock may once have had an entry for the first message's
        # publisher, and dropped that entry to save space.
        return None
    return False


def _read_vector(publisher: str, times: Any, dropped: Any) -> VectorClock | None:
    if type(times) is not dict or publisher not in times or len(times) > READ_MAX:
        raise ValueError("a vector clock must be an object that names its publisher")
    numbers = [dropped, *times.values()]
    are_counts = set(map(type, numbers)) == {int} and min(numbers) >= 0
    longest_name = max(map(len, times))
    if not are_counts or longest_name > 2 * NAME_MAX:
        raise ValueError("a vector clock must map publisher names to whole numbers")
    # If a counter exceeds TIME_MAX, drop the vector clock but still accept the message. Its sender
    # may not be at fault: a correct publisher that receives a bogus counter of TIME_MAX counts on
    # from there.
    return VectorClock(times, dropped) if max(numbers) <= TIME_MAX else None


def read_clock(fields: Any, channel: str) -> CausalClock:
    """Parses the JSON of `CausalClock.text`. Raises ValueError if it is malformed."""
    if type(fields) is not list or len(fields) not in {2, 3, 5}:
        raise ValueError("a clock must contain a publisher, a number and predecessors")
    publisher, number, *rest = fields
    if type(publisher) is not str or not publisher or type(number) is not int or number < 1:
        raise ValueError(f"{publisher!r} and {number!r} are not a publisher and a number")
    after: dict[Stream, int] = {}
    predecessors = rest[0] if rest else {}
    if type(predecessors) is not dict or not all(
        type(counts) is dict for counts in predecessors.values()
    ):
        raise ValueError("the predecessors in a clock must be an object of objects")
    for their_channel, counts in predecessors.items():
        for their_publisher, count in counts.items():
            if type(count) is not int or count < 1:
                raise ValueError(f"{count!r} is not a message number")
            after[their_channel or channel, their_publisher or publisher] = count
    if len(after) > READ_MAX:
        raise ValueError(f"a clock names {len(after):,} messages")
    vector_fields = rest[1:]
    vector = _read_vector(publisher, *vector_fields) if vector_fields else None
    return CausalClock(publisher, number, after, vector)


class HasCausalClock(Protocol):
    """Anything with a channel and an optional clock, such as a message."""

    @property
    def channel(self) -> str: ...
    @property
    def clock(self) -> CausalClock | None: ...


@dataclass(slots=True)
class ClockReservation:
    """Clocks for messages that are about to be sent to one channel, in order."""

    channel: str
    clocks: list[CausalClock]
    before: dict[Stream, int] = field(default_factory=dict)
    """The context's predecessors in this channel, as they were before the reservation.

    `_undo` restores them if none of the messages was sent.
    """


class CausalContext:
    """Tracks the messages that a publisher has sent and read, which its next message depends on.

    A context remembers the latest message from each (channel, publisher) pair. It keeps at most 64
    pairs and 4 KiB. Beyond that it forgets the oldest, and a new message may overtake the forgotten
    messages.

    Each context is a separate publisher, even if two share a name. A context also becomes a new
    publisher after a fork. Use a context either from threads or from one event loop. Its messages
    are published one at a time. A publish that is interrupted or gets no reply is treated as sent,
    so later messages depend on it.

    Args:
        name: A display name of up to 40 letters, digits, '_', ':' and '-'. Defaults to "publisher".
        comparable: Whether messages carry a vector clock for `Message.compare`, with one entry per
            known publisher. False saves space and does not affect the delivery order.

    Raises:
        InvalidInput: A name is not valid (`invalid-name`).
    """

    def __init__(self, name: str = "publisher", *, comparable: bool = True) -> None:
        if not isinstance(name, str) or _NAME.match(name) is None:
            rule = f"use 1 to {NAME_MAX} ASCII letters, digits, '_', ':' and '-'"
            raise invalid_name("publisher", name, f"{rule}, starting with a letter, digit or '_'")
        self.name = name
        self.turn = ProcessLock(reentrant=True)
        """The lock that the synchronous client holds while it publishes with this context."""
        self.turn_async = asyncio.Lock()
        """The lock that the asyncio client holds while it publishes with this context."""
        self.forgotten = 0
        """How many predecessors the context has dropped to stay within its size limits."""
        self._lock = ProcessLock()
        self._after: dict[Stream, int] = {}  # Ordered from oldest to newest.
        self._number = 0
        self._vector = VectorClock({}) if comparable else None
        self._start_as_new_publisher()

    def _start_as_new_publisher(self) -> None:
        self._pid = os.getpid()
        self.publisher = f"{self.name}.{uuid4().hex[:10]}"
        """The publisher's unique name in clocks: the given name plus a random suffix."""

    @property
    def after(self) -> Mapping[Stream, int]:
        """The messages that the next published message will depend on.

        Maps (channel, publisher) to a message number.
        """
        with self._lock:
            return dict(self._after)

    def saw(self, *messages: HasCausalClock) -> None:
        """Records that these messages were read, so that later messages depend on them.

        Messages that were published without a clock are ignored.

        Raises:
            InvalidInput: The message is not valid (`invalid-message`).
        """
        for message in messages:
            if not hasattr(message, "clock"):
                raise invalid_message(f"{message!r:.60} is not a message: pass `delivery.message`.")
        with self._lock:
            for message in messages:
                if message.clock is not None:
                    self._merge(message.channel, message.clock)
                    if self._vector is not None:
                        self._vector = self._vector.merged(message.clock.vector or _UNKNOWN_PAST)
            self._trim()
        for message in messages:
            if message.clock is not None:
                _log.debug("%s saw in %s: %s", self.publisher, message.channel, message.clock)

    def _merge(self, channel: str, clock: CausalClock) -> None:
        """Adds a received message and its predecessors to the next message's predecessors."""
        for stream, number in clock.after.items():
            their_channel, their_publisher = stream
            if their_channel != channel:
                self._record(stream, number)
            elif their_publisher != self.publisher and self._after.get(stream, 0) <= number:
                # Drop this predecessor, because it is implied. If the received message B depends on
                # A, our next message only needs to list B. Our own last message is never dropped,
                # so that our messages always stay in order.
                self._after.pop(stream, None)
        self._record((channel, clock.publisher), clock.number)

    def _record(self, stream: Stream, number: int) -> None:
        """Records a higher message number for a (channel, publisher) pair.

        The pair moves to the end of `_after`, so `_trim` drops it last.
        """
        known = self._after.get(stream, 0)
        if number > known:
            self._after.pop(stream, None)
            self._after[stream] = number

    def _trim(self) -> None:
        """Drops the oldest predecessors until a clock fits its limits of entries and bytes."""
        size = sum(map(_bytes_of, self._after))
        size_max = BYTES_MAX - _ENTRY_OVERHEAD_BYTES * 4 - NAME_MAX
        while len(self._after) > ENTRIES_MAX or size > size_max:
            oldest = next(iter(self._after))
            size -= _bytes_of(oldest)
            del self._after[oldest]
            self.forgotten += 1

    def _reserve(self, channel: str, amount: int = 1) -> ClockReservation:
        """Reserves consecutive clocks for messages to one channel.

        The messages count as sent unless `_undo` is called. The caller must hold the `turn` lock
        until Redis has replied.
        """
        with self._lock:
            if self._pid != os.getpid():
                self._start_as_new_publisher()  # A forked child must not reuse message numbers.
            own_stream = channel, self.publisher
            before = {
                stream: number for stream, number in self._after.items() if stream[0] == channel
            }
            others = {
                stream: number for stream, number in self._after.items() if stream[0] != channel
            }
            first = self._number + 1
            self._number += amount
            clocks = []
            for number in range(first, self._number + 1):
                in_this_channel = before if number == first else {own_stream: number - 1}
                after = others | in_this_channel
                if self._vector is not None:
                    self._vector = self._vector.advanced(self.publisher)
                clocks.append(CausalClock(self.publisher, number, after, self._vector))
            self._after = {**others, own_stream: self._number}
            self._trim()
            return ClockReservation(channel, clocks, before)

    def _undo(self, reservation: ClockReservation, sent: int = 0) -> None:
        """Rolls back the clocks that were reserved for messages that were not published.

        The first `sent` messages were published, so their clocks stay in effect.
        """
        with self._lock:
            own_stream = reservation.channel, reservation.clocks[0].publisher
            if self._after.get(own_stream) == reservation.clocks[-1].number:
                del self._after[own_stream]
            if sent:
                self._record(own_stream, reservation.clocks[sent - 1].number)
                return
            for stream, number in reservation.before.items():
                self._record(stream, number)

    def __repr__(self) -> str:
        return f"CausalContext({self.publisher!r}, after={len(self._after)})"


def _bytes_of(stream: Stream) -> int:
    channel, publisher = stream
    return len(channel) + len(publisher) + _ENTRY_OVERHEAD_BYTES
