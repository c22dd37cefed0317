"""Holds messages back until they can be delivered in causal order.

A message's *predecessors* are the messages that it depends on (see `clock.py`). A message is
*released* for delivery once its predecessors have been released. This is the delivery rule of
Birman, Schiper and Stephenson (1991). A *stream* here is the sequence of one publisher's messages
in one channel, not a Redis stream.

Each waiting message watches one missing predecessor at a time, so an arrival only affects the
messages that wait for it. The buffer gives up on a predecessor in three cases:

- The caller knows that it is lost (`give_up_missing`).
- A message has waited too long for it (`release_expired`).
- The buffer is full.

The buffer does no I/O, and the caller passes in the current time. The only caller is
`CausalPrefetchBuffer` in `order.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from typing import Final, NamedTuple

from coordq.fleet.bus.causal.clock import CausalClock, MissingMessage, Stream

STREAMS_MAX: Final = 10_000
"""The maximum number of (channel, publisher) pairs whose last message number is remembered."""
LOST_MAX: Final = 1_000
"""The maximum number of lost messages that are remembered."""
SKIPPED_MAX: Final = 16
"""The maximum number of `_SkippedRange` records kept for one channel and publisher."""


class ReleasedMessage[T](NamedTuple):
    """A message that can be delivered now."""

    item: T
    missing: tuple[MissingMessage, ...] = ()
    """The direct predecessors that had not arrived when the message was released."""


class LostPredecessor[T](NamedTuple):
    """A predecessor that the buffer has stopped waiting for."""

    missing: MissingMessage
    item: T
    """The message that was waiting for the missing predecessor."""
    reason: str
    """Why the wait ended: "lost" (the predecessor no longer exists), "timeout" or "buffer-full"."""


@dataclass(slots=True, eq=False)
class _WaitingMessage[T]:
    """A message in the buffer."""

    item: T
    channel: str
    clock: CausalClock
    since_s: float
    watched: Stream | None = None
    """The (channel, publisher) of the missing predecessor that this message is waiting for."""

    @property
    def stream(self) -> Stream:
        return self.channel, self.clock.publisher


@dataclass(slots=True)
class _SkippedRange:
    """A range of one publisher's message numbers that the buffer has stopped waiting for."""

    after: int
    last: int
    arrived: set[int]
    """The message numbers in the range that arrived after they were skipped."""


class CausalBuffer[T]:
    """Messages of one consumer that wait for their predecessors.

    Args:
        is_subscribed: Whether the consumer receives a channel.
        max_size: How many messages may wait.
        timeout_s: How long a message may wait. Beyond either limit, messages are released early.
    """

    def __init__(
        self, is_subscribed: Callable[[str], bool], *, max_size: int, timeout_s: float
    ) -> None:
        self.losses: list[LostPredecessor[T]] = []
        """The predecessors that the buffer gave up on. The caller reports and clears them."""
        self._is_subscribed = is_subscribed
        self._max_size = max_size
        self._timeout_s = timeout_s
        self._delivered: dict[Stream, int] = {}
        """The highest message number delivered or given up on, by (channel, publisher).

        The least recently used pair comes first.
        """
        self._started: set[Stream] = set()
        """The (channel, publisher) pairs from which at least one message has been delivered.

        `give_up_missing` reports losses only for these pairs. For any other pair, the missing
        message may simply have been sent before this consumer subscribed.
        """
        self._returned: dict[Stream, set[int]] = {}
        """The numbers of the messages that are waiting for redelivery, by (channel, publisher)."""
        self._lost: dict[MissingMessage, None] = {}
        """An ordered set of the predecessors that the buffer gave up waiting for, oldest first."""
        self._skipped: dict[Stream, list[_SkippedRange]] = {}
        self._waiting: dict[_WaitingMessage[T], None] = {}  # An ordered set, oldest first.
        self._buffered: dict[Stream, dict[int, _WaitingMessage[T]]] = {}
        """The messages in `_waiting`, by (channel, publisher) and then by message number."""
        self._waiting_for: dict[Stream, list[tuple[int, int, _WaitingMessage[T]]]] = {}
        """The messages that wait for a predecessor from each (channel, publisher).

        Each value is a heap of (predecessor's number, tie-breaker, waiting message).
        """
        self._order = count()
        self._released: list[ReleasedMessage[T]] = []

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[T]:
        return (message.item for message in self._waiting)

    # -- Public methods of the causal buffer -------------------------------------------------------

    def add(
        self, item: T, channel: str, clock: CausalClock | None, now_s: float
    ) -> list[ReleasedMessage[T]]:
        """Adds a message that arrived. Returns the messages that can be delivered now, in order.

        A message that is redelivered while it waits replaces the earlier delivery.
        """
        if clock is None:
            return [ReleasedMessage(item)]
        stream = channel, clock.publisher
        known = self._buffered.get(stream, {}).get(clock.number)
        if known is not None:
            known.item = item
            return []
        message = _WaitingMessage(item, channel, clock, now_s)
        self._waiting[message] = None
        self._buffered.setdefault(stream, {})[clock.number] = message
        self._lost.pop(MissingMessage(*stream, clock.number), None)
        if self._is_ready(message):
            self._release(message)
        while len(self._waiting) > self._max_size:
            self._release_early(next(iter(self._waiting)), "buffer-full")
        return self._take_released()

    def wait_for_redelivery(self, channel: str, clock: CausalClock | None) -> None:
        """Records that a message will be redelivered, so that dependent messages wait for it."""
        if clock is not None:
            self._returned.setdefault((channel, clock.publisher), set()).add(clock.number)

    def release_expired(self, now_s: float) -> list[ReleasedMessage[T]]:
        """Returns for delivery the messages that have waited too long for their predecessors."""
        while self._waiting:
            oldest = next(iter(self._waiting))
            if now_s - oldest.since_s < self._timeout_s:
                break
            self._release_early(oldest, "timeout")
        return self._take_released()

    def next_expiry_s(self) -> float | None:
        """Returns the time at which the oldest waiting message times out, or None if none waits."""
        for oldest in self._waiting:
            return oldest.since_s + self._timeout_s
        return None

    def incomplete_channels(self) -> set[str]:
        """Returns the channels of missing predecessors."""
        return {channel for (channel, _), _ in self._all_first_waiting()}

    def give_up_missing(self, channels: Collection[str]) -> list[ReleasedMessage[T]]:
        """Stops waiting for predecessors in channels that have no more messages to deliver.

        A missing predecessor may simply have been sent before this consumer started. It is
        therefore reported as lost only if the buffer has already delivered a message from the same
        channel and publisher.
        """
        # Releasing a message may reveal another missing predecessor, so repeat until none is left.
        while True:
            blocked = [
                ((channel, publisher), message)
                for (channel, publisher), message in self._all_first_waiting()
                if channel in channels
            ]
            if not blocked:
                return self._take_released()
            for stream, message in blocked:
                number = message.clock.after[stream]
                still_waits = message in self._waiting and self._is_missing(stream, number)
                if still_waits and stream in self._started:
                    self._record_loss(stream, number, message, "lost")
                self._skip(stream, number)

    # -- Private helpers of the causal buffer ------------------------------------------------------

    def _take_released(self) -> list[ReleasedMessage[T]]:
        released = self._released
        self._released = []
        return released

    def _is_missing(self, stream: Stream, number: int) -> bool:
        """Returns whether messages that depend on message `number` of `stream` must still wait."""
        channel, _ = stream
        if not self._is_subscribed(channel):
            return False
        if self._delivered.get(stream, 0) < number:
            return True
        returned_numbers = self._returned.get(stream)
        return returned_numbers is not None and min(returned_numbers) <= number

    def _missing_predecessors(self, message: _WaitingMessage[T]) -> Iterator[tuple[Stream, int]]:
        for stream, number in message.clock.after.items():
            if self._is_missing(stream, number):
                yield stream, number

    def _first_waiting(self, stream: Stream) -> _WaitingMessage[T] | None:
        """Returns the first message that waits for a missing predecessor from `stream`.

        `stream` is a (channel, publisher) pair. If A waits for the pair's message 3 and B waits for
        message 5, the result is A.

        Returns None if no message waits. Also returns None if the first message is blocked by a
        message that is in the buffer, instead of by a missing one. In the example, that could be
        message 1, 2 or 3.
        """
        heap = self._waiting_for[stream]
        while heap:
            number, _, message = heap[0]
            if message in self._waiting and message.watched == stream:
                buffered = self._buffered.get(stream)
                has_arrived = buffered is not None and min(buffered) <= number
                return None if has_arrived else message
            heappop(heap)  # This heap entry is stale: its message no longer waits for this stream.
        del self._waiting_for[stream]
        return None

    def _all_first_waiting(self) -> list[tuple[Stream, _WaitingMessage[T]]]:
        """Returns each (channel, publisher) from which a message is missing.

        Each is paired with the first buffered message that waits for that channel and publisher.
        """
        heads = ((stream, self._first_waiting(stream)) for stream in list(self._waiting_for))
        return [(stream, message) for stream, message in heads if message is not None]

    def _is_ready(self, message: _WaitingMessage[T]) -> bool:
        """Returns whether a message has no missing predecessor.

        If one is missing, the message is registered to be checked again when that predecessor is
        delivered.
        """
        for stream, number in self._missing_predecessors(message):
            message.watched = stream
            heappush(self._waiting_for.setdefault(stream, []), (number, next(self._order), message))
            return False
        message.watched = None
        return True

    def _newly_ready(self, stream: Stream) -> list[_WaitingMessage[T]]:
        """Returns the messages that waited for this (channel, publisher) and are now ready."""
        queue = self._waiting_for.get(stream, [])
        last = self._delivered[stream]
        candidates = []
        while queue and queue[0][0] <= last:
            _, _, message = heappop(queue)
            candidates.append(message)
        if not queue:
            self._waiting_for.pop(stream, None)
        return [
            message
            for message in candidates
            if message in self._waiting and message.watched == stream and self._is_ready(message)
        ]

    def _release(self, *ready: _WaitingMessage[T]) -> None:
        """Releases messages, followed by any successors that become ready as a result."""
        pending = deque(ready)
        while pending:
            message = pending.popleft()
            self._remove(message)
            self._released.append(ReleasedMessage(message.item, self._lost_predecessors(message)))
            self._started.add(message.stream)
            for skipped in self._skipped.get(message.stream, ()):
                if skipped.after < message.clock.number <= skipped.last:
                    skipped.arrived.add(message.clock.number)
            returned_numbers = self._returned.get(message.stream, set())
            returned_numbers.discard(message.clock.number)
            if not returned_numbers:
                self._returned.pop(message.stream, None)
            self._advance(message.stream, message.clock.number)
            pending += self._newly_ready(message.stream)

    def _lost_predecessors(self, message: _WaitingMessage[T]) -> tuple[MissingMessage, ...]:
        """Returns a message's direct predecessors that the buffer gave up waiting for."""
        if not self._lost and not self._skipped:
            return ()
        predecessors = (
            MissingMessage(*stream, number) for stream, number in message.clock.after.items()
        )
        return tuple(
            predecessor
            for predecessor in predecessors
            if predecessor in self._lost or self._was_skipped(predecessor)
        )

    def _was_skipped(self, predecessor: MissingMessage) -> bool:
        """Returns whether the buffer gave up on a message that has still not arrived."""
        if not self._is_subscribed(predecessor.channel):
            return False
        ranges = self._skipped.get((predecessor.channel, predecessor.publisher), ())
        number = predecessor.number
        return any(
            skipped.after < number <= skipped.last and number not in skipped.arrived
            for skipped in ranges
        )

    def _remove(self, message: _WaitingMessage[T]) -> None:
        del self._waiting[message]
        buffered = self._buffered[message.stream]
        del buffered[message.clock.number]
        if not buffered:
            del self._buffered[message.stream]

    def _advance(self, stream: Stream, number: int) -> None:
        """Records that a (channel, publisher) pair has been delivered up to `number`.

        Beyond STREAMS_MAX pairs, the least recently used pair is forgotten.
        """
        self._delivered[stream] = max(number, self._delivered.pop(stream, 0))
        if len(self._delivered) > STREAMS_MAX:
            oldest = next(iter(self._delivered))
            del self._delivered[oldest]
            self._started.discard(oldest)
            self._returned.pop(oldest, None)

    def _skip(self, stream: Stream, number: int) -> None:
        """Stops waiting for messages up to and including `number` from a (channel, publisher)."""
        returned_numbers = {
            returned for returned in self._returned.pop(stream, ()) if returned > number
        }
        if returned_numbers:
            self._returned[stream] = returned_numbers
        self._advance(stream, number)
        self._release(*self._newly_ready(stream))

    def _record_loss(
        self, stream: Stream, number: int, message: _WaitingMessage[T], reason: str
    ) -> None:
        """Records a predecessor as lost, along with its publisher's earlier missing messages."""
        missing = MissingMessage(*stream, number)
        self.losses.append(LostPredecessor(missing, message.item, reason))
        self._lost[missing] = None
        if len(self._lost) > LOST_MAX:
            del self._lost[next(iter(self._lost))]
        last = self._delivered.get(stream, 0)
        if last < number:
            ranges = self._skipped.pop(stream, [])
            ranges.append(_SkippedRange(after=last, last=number, arrived=set()))
            self._skipped[stream] = ranges[-SKIPPED_MAX:]
            if len(self._skipped) > LOST_MAX:
                del self._skipped[next(iter(self._skipped))]

    def _release_early(self, message: _WaitingMessage[T], reason: str) -> None:
        """Makes a message deliverable without waiting any longer for missing predecessors.

        Its predecessors that are already in the buffer are delivered first.
        """
        # Walk the predecessors depth-first. `path` is the stack, and is a dict for fast lookups.
        path = {message: None}
        while message in self._waiting:
            current = next(reversed(path))
            if current not in self._waiting:
                path.pop(current)
                continue
            first = self._first_buffered(current, path)
            if first is not None:
                path[first] = None
                continue
            missing = list(self._missing_predecessors(current))
            for stream, number in missing:
                self._record_loss(stream, number, current, reason)
            for stream, number in missing:
                self._skip(stream, number)
            # Skipping the predecessors normally releases the message. If a faulty publisher created
            # a dependency cycle, the message is still waiting, so release it here.
            if current in self._waiting:
                self._release(current)

    def _first_buffered(
        self, current: _WaitingMessage[T], path: Collection[_WaitingMessage[T]]
    ) -> _WaitingMessage[T] | None:
        """Returns a buffered message that must be delivered before `current`, or None.

        Messages in `path` are never returned.
        """
        for stream, number in self._missing_predecessors(current):
            buffered = self._buffered.get(stream)
            if not buffered:
                continue
            first = buffered[min(buffered)]
            if first.clock.number <= number and first not in path:
                return first
        return None
