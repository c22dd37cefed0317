# Generated from ../order.py by scripts/generate: do not edit.
"""Publishes and receives messages in causal order.

A message's *predecessors* are the messages that its publisher had already sent or read. The
publisher lists them in a clock that it attaches to the message (see `clock.py`).

A subscription with order="causal" becomes the only consumer of its group. It holds each message
back until the predecessors have been delivered (see `buffer.py`).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain, groupby
from operator import attrgetter
from typing import Final

from coordq.base.clock import monotonic
from coordq.engine.call import BLOCK_S, chunks
from coordq.engine.codes import BUS, CHANNEL, SETTLEMENT
from coordq.engine.sync_engine import Engine
from coordq.errors import (
    ChannelFull,
    Conflict,
    CoordqError,
    InvalidInput,
    InvalidOption,
    NotFound,
    Refused,
)
from coordq.fleet.bus import publishing
from coordq.fleet.bus._sync import operations
from coordq.fleet.bus._sync.operations import publish_messages
from coordq.fleet.bus.calls.consumer_group import (
    CHANNELS_MAX,
    LEASE_S,
    ConsumerGroup,
    ExclusiveConsumerReply,
    acquire_exclusive_consumer,
)
from coordq.fleet.bus.calls.receive import extend_visibility
from coordq.fleet.bus.causal.buffer import CausalBuffer, ReleasedMessage
from coordq.fleet.bus.causal.clock import CausalContext
from coordq.fleet.bus.causal.options import CausalOptions
from coordq.fleet.bus.channel import BROADCAST, shard_of_channel
from coordq.fleet.bus.model import OutgoingMessage
from coordq.fleet.bus.publishing import OverflowPolicy, PublishResult
from coordq.fleet.bus.subscriptions._sync.group_member import GroupMember
from coordq.fleet.bus.subscriptions._sync.prefetch_buffer import PrefetchBuffer
from coordq.fleet.bus.subscriptions.received_messages import PrefetchedMessage, Settled, settlements
from coordq.work.handlers.topics import matches
from coordq.work.tasks.events.model import add_event

FIND_AGAIN_S: Final = 0.25
"""How often to poll for a predecessor that another consumer holds or that awaits redelivery."""
GAP: Final = "bus-order-gap"

# -- Publishing in causal order --------------------------------------------------------------------

_clock_log = logging.getLogger("coordq.causal")


def publish_in_order(
    engine: Engine,
    messages: Sequence[OutgoingMessage],
    policy: OverflowPolicy,
    causal: CausalContext,
) -> list[PublishResult]:
    """Publishes messages so that each depends on the previous one. Stops at the first failure."""
    results: list[PublishResult] = []
    for _, group in groupby(messages, attrgetter("channel", "lane", "audience")):
        run = list(group)
        for _, indexes in publishing.batches(run, engine.shards):
            batch = [run[index] for index in indexes]
            try:
                results += _publish_batch(engine, batch, policy, causal)
            except ChannelFull as error:
                first_refused_id = error.facts["ids"][0]
                first = [message.id for message in messages].index(first_refused_id)
                lags = operations.read_lags(engine, messages[first].channel)
                raise publishing.channel_full(messages[first:], len(messages), lags) from error
    return results


def _publish_batch(
    engine: Engine,
    run: Sequence[OutgoingMessage],
    policy: OverflowPolicy,
    causal: CausalContext,
) -> list[PublishResult]:
    """Publishes a batch for one channel and priority, with a causal clock on each message.

    The batch is recorded in the `causal` context before it is sent. A message that turns out not to
    be published is removed from the context, so that later messages do not wait for it.
    """
    reserved = causal._reserve(run[0].channel, len(run))  # noqa: SLF001
    clocked = [
        message.with_clock(clock) for message, clock in zip(run, reserved.clocks, strict=True)
    ]
    try:
        results = publish_messages(engine, clocked, policy)
    except ChannelFull as error:
        causal._undo(reserved, len(run) - len(error.facts["ids"]))  # noqa: SLF001
        raise
    except InvalidInput, NotFound, Refused:
        causal._undo(reserved)  # noqa: SLF001
        raise
    sent = sum(result.receivers > 0 and not result.shed for result in results)
    for message, clock in zip(run[:sent], reserved.clocks, strict=False):
        _clock_log.debug("published %s in %s: %s", message.id, message.channel, clock)
    if sent < len(run):
        causal._undo(reserved, sent)  # noqa: SLF001
    return results


# -- Subscribing in causal order -------------------------------------------------------------------


def claim_group(engine: Engine, group: ConsumerGroup, consumer: str) -> None:
    """Makes `consumer` the only consumer of a group.

    Raises Conflict, InvalidOption, NotFound (group-not-found).
    """
    if not group.patterns:
        try:
            group = (operations.group(engine, group.name)).group
        except NotFound:
            # A missing mailbox group is not an error, because its first consumer creates it.
            if group.name[:1] != CHANNEL.MAILBOX:
                raise
    _check_not_ordered(group)
    for shard in range(engine.shards):
        reply = engine.run(acquire_exclusive_consumer(shard, group.name, consumer))
        if reply.owner:
            release_group(engine, group, consumer)  # Earlier shards may be reserved.
            raise _conflict(group, reply)


def _check_not_ordered(group: ConsumerGroup) -> None:
    if group.ordered:
        raise InvalidOption(
            f"Group {group.name!r} is ordered: subscribe without order='causal', or with another "
            "group.",
            option="order",
        )


def release_group(engine: Engine, group: ConsumerGroup, consumer: str) -> None:
    """Releases a consumer's exclusive reservation of a group."""
    engine.run_on_shards(acquire_exclusive_consumer, group.name, consumer, lease_s=0)


def _conflict(group: ConsumerGroup, reply: ExclusiveConsumerReply) -> Conflict:
    return Conflict(
        f"Group {group.name!r} is consumed in causal order by {reply.owner!r}: two consumers "
        "cannot preserve the order. Close the other subscription, or use another group.",
        group=group.name,
        consumer=reply.owner,
    )


def _receives(group: ConsumerGroup, channel: str) -> bool:
    """Returns whether the messages of a channel go to a group."""
    if group.name[:1] == CHANNEL.MAILBOX and channel in {group.name, BROADCAST}:
        return True
    return any(matches(pattern, channel) for pattern in group.patterns)


class CausalPrefetchBuffer(PrefetchBuffer):
    """A prefetch buffer that holds each message back until its predecessors are delivered.

    The buffer makes itself the group's only consumer. Otherwise it could wait for a message that
    another consumer has received.
    """

    def __init__(
        self, engine: Engine, member: GroupMember, prefetch: int, options: CausalOptions
    ) -> None:
        super().__init__(engine, member, prefetch)
        self._shards = member.shards
        self._context = options.context
        self._waiting = CausalBuffer[PrefetchedMessage](
            lambda channel: _receives(member.group, channel),
            max_size=options.buffer_size,
            timeout_s=options.timeout_s,
        )
        self._returned: deque[PrefetchedMessage] = deque()
        self._renewed_s = monotonic()

    def open(self) -> None:
        """Joins the group as its only consumer. Raises Conflict if another consumer reserved it."""
        claim_group(self._engine, self.group, self.consumer)
        try:
            super().open()
            _check_not_ordered(self.group)
        except CoordqError:
            with suppress(CoordqError):
                release_group(self._engine, self.group, self.consumer)
            raise

    def close(self) -> None:
        """Returns all buffered messages to the group, and releases the exclusive reservation."""
        super().close()
        self._report_gaps()
        release_group(self._engine, self.group, self.consumer)

    def fetch(self, limit: int, settled: Settled) -> float:
        """Fetches messages, and checks whether missing predecessors can still arrive.

        Returns the seconds until the next fetch.
        """
        wait_s = super().fetch(limit, settled)
        wait_s = min(wait_s, self._find_all_missing())
        expires_at_s = self._waiting.next_expiry_s()
        if expires_at_s is None:
            return wait_s
        return min(wait_s, max(0.0, expires_at_s - monotonic()))

    def take_ready(self, limit: int) -> list[PrefetchedMessage]:
        """Always returns an empty list, so that callers use `take`, which checks causal order."""
        return []

    def take(self, limit: int) -> list[PrefetchedMessage]:
        """Removes and returns up to `limit` messages that no longer wait for earlier messages.

        Raises Conflict if another consumer has taken over the group.
        """
        self.update()
        self._maintain_messages()
        self._report_gaps()
        return super().take(limit)

    # -- Buffering and releasing messages ----------------------------------------------------------

    def accept(self, prefetched: PrefetchedMessage) -> None:
        """Adds a fetched message, which becomes deliverable once no predecessor is missing."""
        message = prefetched.message
        self._release(self._waiting.add(prefetched, message.channel, message.clock, monotonic()))

    def _release(self, released: Sequence[ReleasedMessage[PrefetchedMessage]]) -> None:
        for message in released:
            message.item.missing = message.missing
            self.messages.append(message.item)

    def delivered(self, prefetched: PrefetchedMessage) -> None:
        """Records a delivered message in the subscription's causal context, if there is one."""
        if self._context is not None:
            self._context.saw(prefetched.message)

    def returned(self, prefetched: PrefetchedMessage) -> None:
        """Makes the messages that depend on this one wait for its redelivery. Thread-safe."""
        # Expect a redelivery only if the message has deliveries left. After the last one, the
        # message becomes a dead letter.
        if prefetched.message.attempt < self.group.max_deliveries:
            self._returned.append(prefetched)

    def update(self) -> None:
        """Updates which buffered messages may be delivered.

        A message that depends on one awaiting redelivery is held back. A message that has waited
        too long becomes deliverable.
        """
        if self._returned:
            # Check the causal order of the deliverable messages again. Some may depend on a message
            # that has just gone back to Redis for redelivery.
            undelivered = list(self.messages)
            self.messages.clear()
            returned = [self._returned.popleft() for _ in range(len(self._returned))]
            for prefetched in chain(returned, undelivered):
                self._waiting.wait_for_redelivery(
                    prefetched.message.channel, prefetched.message.clock
                )
            for prefetched in undelivered:
                self.accept(prefetched)
        self._release(self._waiting.release_expired(monotonic()))

    def drain(self) -> Settled:
        """Empties the buffer, including the messages that wait for predecessors.

        Returns the actions that hand them all back to the group.
        """
        waiting = [prefetched.entry for prefetched in self._waiting if prefetched.entry.finish()]
        settled = super().drain()
        for shard, returns in settlements(SETTLEMENT.RETURN, waiting).items():
            settled.setdefault(shard, []).extend(returns)
        return settled

    # -- Finding the missing predecessors of messages ----------------------------------------------

    def missing_channels(self) -> dict[int, list[str]]:
        """Returns the channels with missing predecessors, up to CHANNELS_MAX for each shard."""
        by_shard: dict[int, list[str]] = {}
        for channel in sorted(self._waiting.incomplete_channels()):
            channels = by_shard.setdefault(shard_of_channel(channel, self._shards), [])
            if len(channels) < CHANNELS_MAX:
                channels.append(channel)
        return by_shard

    def _find_all_missing(self) -> float:
        """Asks Redis which missing predecessors can still arrive, and gives up on the rest.

        Returns the seconds until the next fetch.
        """
        wait_s = BLOCK_S
        asked = set[str]()
        while True:
            missing = {
                shard: [channel for channel in channels if channel not in asked]
                for shard, channels in self.missing_channels().items()
            }
            if not any(missing.values()):
                return wait_s
            for shard, channels in missing.items():
                asked.update(channels)
                wait_s = min(wait_s, self._find_missing(shard, channels))

    def _report_gaps(self) -> None:
        """Records an event for each missing message that the buffer gave up waiting for."""
        losses = self._waiting.losses
        self._waiting.losses = []
        for missing, prefetched, why in losses:
            shard = shard_of_channel(missing.channel, self._shards)
            detail = f"{missing} before {prefetched.message.id} ({why})"
            # The event is best effort. The application also learns of the gap from
            # `delivery.missing`.
            with suppress(CoordqError):
                self._engine.run(add_event(shard, self.group.name, GAP, detail))

    def _find_missing(self, shard: int, channels: Sequence[str] = ()) -> float:
        """Gives up on missing messages if Redis has nothing left to deliver in their channel.

        The call also renews this consumer's exclusive reservation of the group. Returns the seconds
        until the next fetch. Raises Conflict if another consumer has taken over the group.
        """
        reply = self._engine.run(
            acquire_exclusive_consumer(shard, self.group.name, self.consumer, channels=channels)
        )
        if reply.owner:
            raise _conflict(self.group, reply)
        lost = {
            channel for channel, remaining in reply.remaining.items() if remaining == BUS.HAS_ALL
        }
        if lost:
            self._release(self._waiting.give_up_missing(lost))
        coming = set(reply.remaining.values()) - {BUS.HAS_ALL}
        if not coming:
            return BLOCK_S
        return FIND_AGAIN_S if coming == {BUS.COMES_LATER} else 0.0

    # -- Visibility timeouts of buffered messages --------------------------------------------------

    def maintain_every_s(self) -> float:
        """Returns how often `maintain` is needed."""
        return min(super().maintain_every_s(), self.group.visibility_s / 6)

    def _maintain_messages(self) -> None:
        """Renews the visibility of all buffered messages, and this consumer's hold on the group.

        The base class hands stale messages back for other consumers to take. This class keeps them,
        because it is the group's only consumer.

        Raises:
            Conflict: Another consumer has taken the group.
        """
        renew_every_s = min(self.group.visibility_s, LEASE_S) / 3
        if monotonic() - self._renewed_s < renew_every_s:
            return
        # Deduplicate by identity, since several events can share one entry.
        entries = {id(held.entry): held.entry for held in (*self._waiting, *self.messages)}
        for shard in range(self._shards):
            self._find_missing(shard)
            received = [entry.received for entry in entries.values() if entry.shard == shard]
            for page in chunks(received):
                self._engine.run(extend_visibility(shard, self.consumer, page))
        self._renewed_s = monotonic()
