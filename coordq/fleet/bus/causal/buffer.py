"""Releases messages in causal order: a message waits until its predecessors were released.

The rule is that of Birman, Schiper and Stephenson (1991), see `clock.py`. Each waiting
message watches one missing predecessor at a time, so that an arrival concerns only the messages
that wait for it. A predecessor that does not come is given up when the caller knows that it is lost
(`give_up_missing`), after a time (`release_expired`), or when too many messages wait.
Callers pass the time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from typing import Final, Generic, NamedTuple, TypeVar

from coordq.fleet.bus.causal.clock import CausalClock, MissingMessage, Stream

STREAMS_MAX: Final = 10_000
"""Streams whose position is remembered."""
LOST_MAX: Final = 1_000
"""Lost messages that are remembered."""
SKIPPED_MAX: Final = 16
"""Skipped ranges that are remembered for one stream."""

T = TypeVar("T")


class ReleasedMessage(NamedTuple, Generic[T]):
    """A message that can be delivered now."""

    item: T
    missing: tuple[MissingMessage, ...] = ()
    """Direct predecessors that did not come, so that the order is incomplete."""


class LostPredecessor(NamedTuple, Generic[T]):
    """A predecessor that was given up."""

    missing: MissingMessage
    item: T
    """The message that waited for it."""
    reason: str
    """lost (it does not exist any more), timeout or buffer-full."""


@dataclass(slots=True, eq=False)
class _WaitingMessage(Generic[T]):
    item: T
    channel: str
    clock: CausalClock
    since_s: float
    watched: Stream | None = None

    @property
    def stream(self) -> Stream:
        return self.channel, self.clock.publisher


@dataclass(slots=True)
class _SkippedRange:
    """Numbers of a stream that were given up. A successor of one of them may be early."""

    after: int
    last: int
    arrived: set[int]
    """Numbers in the range that came late."""


class CausalBuffer(Generic[T]):
    """Messages of one consumer that wait for their predecessors.

    is_subscribed: whether the consumer receives a channel. max_size: how many messages may wait.
    timeout_s: how long each may wait. Beyond these limits, missing predecessors are given up.
    """

    def __init__(
        self, is_subscribed: Callable[[str], bool], *, max_size: int, timeout_s: float
    ) -> None:
        self.losses: list[LostPredecessor[T]] = []
        """Predecessors that were given up. The caller reports and removes them."""
        self._is_subscribed = is_subscribed
        self._max_size = max_size
        self._timeout_s = timeout_s
        self._delivered: dict[Stream, int] = {}
        self._started: set[Stream] = set()
        """Streams with a released message. Others may have messages older than this consumer."""
        self._returned: dict[Stream, set[int]] = {}
        self._lost: dict[MissingMessage, None] = {}
        self._skipped: dict[Stream, list[_SkippedRange]] = {}
        self._waiting: dict[_WaitingMessage[T], None] = {}  # in order of arrival
        self._buffered: dict[Stream, dict[int, _WaitingMessage[T]]] = {}
        self._waiting_for: dict[Stream, list[tuple[int, int, _WaitingMessage[T]]]] = {}
        """For each stream a heap of awaited number, tie-breaker and waiting message."""
        self._order = count()
        self._released: list[ReleasedMessage[T]] = []

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[T]:
        return (message.item for message in self._waiting)

    # -- public methods ------------------------------------------------------------------------

    def add(
        self, item: T, channel: str, clock: CausalClock | None, now_s: float
    ) -> list[ReleasedMessage[T]]:
        """Add a message that arrived; returns the messages that can be delivered now, in order.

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
        """Wait again for a message that was released and not handled, since it will come again."""
        if clock is not None:
            self._returned.setdefault((channel, clock.publisher), set()).add(clock.number)

    def release_expired(self, now_s: float) -> list[ReleasedMessage[T]]:
        """Release messages that waited too long."""
        while self._waiting:
            oldest = next(iter(self._waiting))
            if now_s - oldest.since_s < self._timeout_s:
                break
            self._release_early(oldest, "timeout")
        return self._take_released()

    def next_expiry_s(self) -> float | None:
        """When the next message will have waited too long; None if none waits."""
        for oldest in self._waiting:
            return oldest.since_s + self._timeout_s
        return None

    def incomplete_channels(self) -> set[str]:
        """The channels of missing predecessors."""
        return {stream[0] for stream in list(self._waiting_for) if self._first_waiting(stream)}

    def give_up_missing(self, channels: Collection[str]) -> list[ReleasedMessage[T]]:
        """Give up missing predecessors in these channels, because no earlier message will come.

        They were lost; or they are older than this consumer, if none of their stream was released.
        """
        while missing := [one for one in self._all_first_waiting() if one[0][0] in channels]:
            for stream, message in missing:
                number = message.clock.after[stream]
                waits = message in self._waiting and self._is_missing(stream, number)
                if waits and stream in self._started:
                    self._record_loss(stream, number, message, "lost")
                self._skip(stream, number)
        return self._take_released()

    # -- internals -----------------------------------------------------------------------------

    def _take_released(self) -> list[ReleasedMessage[T]]:
        released, self._released = self._released, []
        return released

    def _is_missing(self, stream: Stream, number: int) -> bool:
        if not self._is_subscribed(stream[0]):
            return False
        back = self._returned.get(stream)
        return self._delivered.get(stream, 0) < number or (back is not None and min(back) <= number)

    def _missing_predecessors(self, message: _WaitingMessage[T]) -> Iterator[tuple[Stream, int]]:
        return (one for one in message.clock.after.items() if self._is_missing(*one))

    def _first_waiting(self, stream: Stream) -> _WaitingMessage[T] | None:
        """The message that waits for the smallest number, unless that is in the buffer itself."""
        queue = self._waiting_for[stream]
        while queue and (queue[0][2] not in self._waiting or queue[0][2].watched != stream):
            heappop(queue)  # it was released early
        if not queue:
            del self._waiting_for[stream]
            return None
        number, _, message = queue[0]
        buffered = self._buffered.get(stream)
        return None if buffered is not None and min(buffered) <= number else message

    def _all_first_waiting(self) -> list[tuple[Stream, _WaitingMessage[T]]]:
        found = ((stream, self._first_waiting(stream)) for stream in list(self._waiting_for))
        return [(stream, message) for stream, message in found if message is not None]

    def _is_ready(self, message: _WaitingMessage[T]) -> bool:
        """Whether no predecessor is missing. Otherwise the message watches one of them."""
        for stream, number in self._missing_predecessors(message):
            message.watched = stream
            heappush(self._waiting_for.setdefault(stream, []), (number, next(self._order), message))
            return False
        message.watched = None
        return True

    def _newly_ready(self, stream: Stream) -> list[_WaitingMessage[T]]:
        """The messages whose last missing predecessor was in this stream."""
        queue = self._waiting_for.get(stream, [])
        last = self._delivered[stream]
        candidates = []
        while queue and queue[0][0] <= last:
            candidates.append(heappop(queue)[2])
        if not queue:
            self._waiting_for.pop(stream, None)
        return [
            message
            for message in candidates
            if message in self._waiting and message.watched == stream and self._is_ready(message)
        ]

    def _release(self, *ready: _WaitingMessage[T]) -> None:
        todo = deque(ready)
        while todo:
            message = todo.popleft()
            self._remove(message)
            self._released.append(ReleasedMessage(message.item, self._lost_predecessors(message)))
            self._started.add(message.stream)
            for skipped in self._skipped.get(message.stream, ()):
                if skipped.after < message.clock.number <= skipped.last:
                    skipped.arrived.add(message.clock.number)
            back = self._returned.get(message.stream, set())
            back.discard(message.clock.number)
            if not back:
                self._returned.pop(message.stream, None)
            self._advance(message.stream, message.clock.number)
            todo += self._newly_ready(message.stream)

    def _lost_predecessors(self, message: _WaitingMessage[T]) -> tuple[MissingMessage, ...]:
        if not self._lost and not self._skipped:
            return ()
        after = (MissingMessage(*stream, number) for stream, number in message.clock.after.items())
        return tuple(one for one in after if one in self._lost or self._was_skipped(one))

    def _was_skipped(self, predecessor: MissingMessage) -> bool:
        if not self._is_subscribed(predecessor.channel):
            return False
        ranges = self._skipped.get((predecessor.channel, predecessor.publisher), ())
        number = predecessor.number
        return any(one.after < number <= one.last and number not in one.arrived for one in ranges)

    def _remove(self, message: _WaitingMessage[T]) -> None:
        del self._waiting[message]
        buffered = self._buffered[message.stream]
        del buffered[message.clock.number]
        if not buffered:
            del self._buffered[message.stream]

    def _advance(self, stream: Stream, number: int) -> None:
        self._delivered[stream] = max(number, self._delivered.pop(stream, 0))
        if len(self._delivered) > STREAMS_MAX:
            oldest = next(iter(self._delivered))
            del self._delivered[oldest]
            self._started.discard(oldest)
            self._returned.pop(oldest, None)

    def _skip(self, stream: Stream, number: int) -> None:
        """Give up a number of a stream, and all smaller ones."""
        back = {one for one in self._returned.pop(stream, ()) if one > number}
        if back:
            self._returned[stream] = back
        self._advance(stream, number)
        self._release(*self._newly_ready(stream))

    def _record_loss(
        self, stream: Stream, number: int, message: _WaitingMessage[T], why: str
    ) -> None:
        missing = MissingMessage(*stream, number)
        self.losses.append(LostPredecessor(missing, message.item, why))
        self._lost[missing] = None
        if len(self._lost) > LOST_MAX:
            del self._lost[next(iter(self._lost))]
        last = self._delivered.get(stream, 0)
        if last < number:
            ranges = self._skipped.pop(stream, [])
            self._skipped[stream] = [*ranges[1 - SKIPPED_MAX :], _SkippedRange(last, number, set())]
            if len(self._skipped) > LOST_MAX:
                del self._skipped[next(iter(self._skipped))]

    def _release_early(self, message: _WaitingMessage[T], why: str) -> None:
        """Release a message after its predecessors in the buffer, and give up the missing ones."""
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
                self._record_loss(stream, number, current, why)
            for stream, number in missing:
                self._skip(stream, number)
            if current in self._waiting:  # a cycle of clocks, which only a faulty publisher creates
                self._release(current)

    def _first_buffered(
        self, current: _WaitingMessage[T], path: Collection[_WaitingMessage[T]]
    ) -> _WaitingMessage[T] | None:
        for stream, number in self._missing_predecessors(current):
            buffered = self._buffered.get(stream)
            first = buffered and buffered[min(buffered)]
            if first and first.clock.number <= number and first not in path:
                return first
        return None
