"""Causal order of messages: the clocks that they carry, and what a publisher has seen.

After Birman, Schiper and Stephenson, "Lightweight Causal and Atomic Group Multicast" (1991), where
processes talk in overlapping groups: there is a vector of counts for each group, and a message
carries all that its sender knows. Here the groups are channels, so a clock counts by channel and
publisher, and a consumer of only some channels can tell what concerns it. Two ideas are younger. A
clock is a dot and a context (dotted version vectors, Preguica et al. 2010), so a number that was
never sent leaves no gap. And a clock leaves out what another message that it names has named
already, because a consumer that waits for that one has waited for the rest.

That is enough to deliver in order, but not to compare two messages without those between them. For
this a clock also carries a `VectorClock`.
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
"""Predecessors that a clock names; the latest are kept."""
BYTES_MAX: Final = 4096
"""The size of the predecessors in a clock that is written."""
PUBLISHERS_MAX: Final = 128
"""Entries of a vector clock; the latest are kept."""
TIME_MAX: Final = 2**53
READ_MAX: Final = 1024
"""Predecessors in a clock that is read."""
NAME_MAX: Final = 40
_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_:-]{0,39}\Z")
_ENTRY_OVERHEAD_BYTES: Final = 24
"""The most bytes of an entry besides its names: a number, quotes, colons, braces."""

_log = logging.getLogger("coordq.causal")

Stream = tuple[str, str]
"""A channel and a publisher."""


class CausalRelation(StrEnum):
    """What one message or edit is to another in the happened-before order (Lamport 1978)."""

    BEFORE = "before"
    AFTER = "after"
    CONCURRENT = "concurrent"
    """Neither author knew of the other one."""
    SAME = "same"
    UNKNOWN = "unknown"
    """What would decide it was not recorded, or was dropped."""


class MissingMessage(NamedTuple):
    """A predecessor of a message that has not arrived."""

    channel: str
    publisher: str
    """`<name>.<random part>`, see `CausalContext`."""
    number: int

    def __str__(self) -> str:
        return f"{self.publisher}#{self.number} in {self.channel}"


class VectorClock(NamedTuple):
    """The latest message of each publisher that is known to a message, itself included.

    After Fidge (1988) and Mattern (1989). The counts are hybrid logical times (Kulkarni et al.
    2014): above all that the publisher knows, and at least its wall clock in milliseconds. So the
    smallest entries are the oldest, and dropping them costs only answers about old messages. A
    wrong wall clock never makes an answer wrong.
    """

    times: Mapping[str, int]
    dropped_up_to: int = 0
    """The greatest time of an entry that was dropped; 0: none was."""

    def merged(self, other: VectorClock) -> VectorClock:
        """Returns what both know, of the latest 128 publishers."""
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
"""A message without a vector clock may come after any other."""


class CausalClock(NamedTuple):
    """The position of a message in the causal order: its number, and its predecessors."""

    publisher: str
    number: int
    """Grows with each message of the publisher; some may be left out."""
    after: Mapping[Stream, int]
    """By channel and publisher: the latest message that its publisher had sent or read before."""
    vector: VectorClock | None = None

    def compare(self, other: CausalClock) -> CausalRelation:
        """Returns what the message of this clock is to that of the other one."""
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
        """Encodes the clock of a message in `channel`: `[publisher, number, after, *vector]`.

        after is `{channel: {publisher: number}}`, where "" is the message's own channel or
        publisher.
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
        return None  # the second clock may have dropped the entry that would prove it
    return False


def _read_vector(publisher: str, times: Any, dropped: Any) -> VectorClock | None:
    if type(times) is not dict or publisher not in times or len(times) > READ_MAX:
        raise ValueError("a vector clock is an object that names its publisher")
    numbers = [dropped, *times.values()]
    are_counts = set(map(type, numbers)) == {int} and min(numbers) >= 0
    longest_name = max(map(len, times))
    if not are_counts or longest_name > 2 * NAME_MAX:
        raise ValueError("a vector clock has names of publishers, and whole numbers")
    # Not an error: whoever has read the greatest time writes a greater one, and must be delivered.
    return VectorClock(times, dropped) if max(numbers) <= TIME_MAX else None


def read_clock(fields: Any, channel: str) -> CausalClock:
    """Parses the JSON of `CausalClock.text`. Raises ValueError if coordq did not write it."""
    if type(fields) is not list or len(fields) not in {2, 3, 5}:
        raise ValueError("a clock is a publisher, a number and what it comes after")
    publisher, number, *rest = fields
    if type(publisher) is not str or not publisher or type(number) is not int or number < 1:
        raise ValueError(f"{publisher!r} and {number!r} are not a publisher and a number")
    after: dict[Stream, int] = {}
    predecessors = rest[0] if rest else {}
    if type(predecessors) is not dict or not all(
        type(counts) is dict for counts in predecessors.values()
    ):
        raise ValueError("what a clock comes after is an object of objects")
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
    """What the publisher had seen of that channel before."""


class CausalContext:
    """What one publisher has sent and read: its next message comes after all of it.

    It remembers the latest message of up to 64 channels and publishers, in up to 4 KiB, and drops
    the oldest first: the next message may then arrive before these.

    Args:
        name: For people, up to 40 letters, digits, '_', ':' and '-'. Two objects are two
            publishers, even with the same name, and so is a process before and after a fork. Use an
            object from threads, or from one event loop; its messages are published one after the
            other. A message whose publishing was interrupted, or got no reply, counts as published.
            Defaults to "publisher".
        comparable: Its messages carry a vector clock for `Message.compare`, with an entry for each
            publisher that it knows of. False saves these bytes; the order of delivery is the same.

    Raises:
        InvalidInput: A name is not valid (`invalid-name`).
    """

    def __init__(self, name: str = "publisher", *, comparable: bool = True) -> None:
        if not isinstance(name, str) or _NAME.match(name) is None:
            rule = f"use 1 to {NAME_MAX} of letters, digits, '_', ':' and '-'"
            raise invalid_name("publisher", name, f"{rule}, starting with a letter, digit or '_'")
        self.name = name
        self.turn = ProcessLock(reentrant=True)
        """Held while a message is published, with threads."""
        self.turn_async = asyncio.Lock()
        """The same, on an event loop."""
        self.forgotten = 0
        """How many predecessors it had to drop."""
        self._lock = ProcessLock()
        self._after: dict[Stream, int] = {}  # the latest ones are last
        self._number = 0
        self._vector = VectorClock({}) if comparable else None
        self._start_as_new_publisher()

    def _start_as_new_publisher(self) -> None:
        self._pid = os.getpid()
        self.publisher = f"{self.name}.{uuid4().hex[:10]}"
        """Its name in clocks: the given name and a random part."""

    @property
    def after(self) -> Mapping[Stream, int]:
        """What its next message comes after, by channel and publisher."""
        with self._lock:
            return dict(self._after)

    def saw(self, *messages: HasCausalClock) -> None:
        """Notes that these messages were read: later messages come after them.

        Messages that were published without a clock are in no causal order, and change nothing.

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
        """Adds a message that was read, and its predecessors, to what the next one follows."""
        for stream, number in clock.after.items():
            their_channel, their_publisher = stream
            if their_channel != channel:
                self._note(stream, number)
            elif their_publisher != self.publisher and self._after.get(stream, 0) <= number:
                # a consumer that waits for this message has waited for that one; only our own
                # messages there are named each time, so that one number stands for all smaller ones
                self._after.pop(stream, None)
        self._note((channel, clock.publisher), clock.number)

    def _note(self, stream: Stream, number: int) -> None:
        """Raises the latest known number of a stream, and makes the stream the most recent."""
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

    def _draw(self, channel: str, amount: int = 1) -> ClockReservation:
        """Reserves clocks for messages to one channel, each after the one before.

        They count as sent; `_undo` takes that back. Hold `turn` from here until the reply.
        """
        with self._lock:
            if self._pid != os.getpid():
                self._start_as_new_publisher()  # or it would use its parent's numbers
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
        """Releases clocks: only the first `sent` of them were published."""
        with self._lock:
            own_stream = reservation.channel, reservation.clocks[0].publisher
            if self._after.get(own_stream) == reservation.clocks[-1].number:
                del self._after[own_stream]
            if sent:
                self._note(own_stream, reservation.clocks[sent - 1].number)
                return
            for stream, number in reservation.before.items():
                self._note(stream, number)

    def __repr__(self) -> str:
        return f"CausalContext({self.publisher!r}, after={len(self._after)})"


def _bytes_of(stream: Stream) -> int:
    channel, publisher = stream
    return len(channel) + len(publisher) + _ENTRY_OVERHEAD_BYTES
