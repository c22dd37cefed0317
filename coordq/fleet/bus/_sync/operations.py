# Generated from ../operations.py by scripts/generate: do not edit.
"""Publishes messages, and manages consumer groups, for the bus, sessions and subscriptions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from typing import Final
from uuid import uuid4

from coordq.base import metrics
from coordq.base.clock import monotonic
from coordq.base.handler_state import current_message, waiting
from coordq.engine import keys
from coordq.engine._sync.scan import scan_set
from coordq.engine.call import BLOCK_S, SMALL_PAGE, blocking, chunks
from coordq.engine.codes import BUS_CLEANUP
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError, NotFound, RedisUnreachable, Refused
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls import consumer_group, queries
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, cleanup
from coordq.fleet.bus.calls.publish import LOOP, ONCE, PublishReply, find_channel_cycle, publish
from coordq.fleet.bus.calls.queries import ChannelView, GroupView
from coordq.fleet.bus.channel import check_group, mailbox, shard_of_channel
from coordq.fleet.bus.model import OutgoingMessage
from coordq.fleet.bus.publishing import (
    OverflowPolicy,
    PublishResult,
    batches,
    channel_full,
    results,
)
from coordq.work.handlers.hop_limit import channels_passed

CLEANUP_PAGES_MAX: Final = 250
"""The maximum number of cleanup calls per shard after a client deletes a group.

The leading supervisor cleans up the rest.
"""
_FIRST_CHANNEL: Final = f"{BUS_CLEANUP.CHANNELS}0"
"""The cursor at which bus/cleanup skips the groups, and begins with the channels."""


def add_group(engine: Engine, group: ConsumerGroup, *, only_new: bool = False) -> None:
    """Creates or changes a consumer group on all shards."""
    engine.run_on_shards(consumer_group.subscribe, group, only_new=only_new)


def add_session_mailbox(engine: Engine, name: str) -> None:
    """Creates a mailbox for a session participant that has none.

    Such a mailbox is removed 30 days after its last session, if it is empty and nothing else has
    used it.
    """
    group = ConsumerGroup(mailbox(name))
    engine.run_on_shards(consumer_group.subscribe, group, only_new=True, for_session=True)


def delete_group(engine: Engine, name: str) -> None:
    """Deletes a consumer group and the messages that wait for it.

    Raises NotFound (group-not-found).
    """
    check_group(name)
    if not any(engine.run_on_shards(consumer_group.unsubscribe, name)):
        raise _unknown(name)
    detach_removed_groups(engine)


def detach_removed_groups(engine: Engine) -> None:
    """Detaches deleted groups from their channels, and drops the messages kept only for them."""
    for shard in range(engine.shards):
        cursor = _FIRST_CHANNEL
        for _ in range(CLEANUP_PAGES_MAX):
            page = engine.run(cleanup(shard, cursor))
            cursor = page.cursor
            if not cursor:
                break


def groups(engine: Engine, name: str = "", *, first_shard_only: bool = False) -> list[GroupView]:
    """Reads all consumer groups, or only `name`, with their counts summed over the shards."""
    views: list[GroupView] = []
    for shard in range(1 if first_shard_only else engine.shards):
        views += engine.run(queries.get_groups(shard, name))
    return queries.merge_groups(views)


def group(engine: Engine, name: str, *, first_shard_only: bool = False) -> GroupView:
    """Reads one consumer group. Raises NotFound (group-not-found)."""
    views = groups(engine, check_group(name), first_shard_only=first_shard_only)
    if not views:
        raise _unknown(name)
    return views[0]


def with_lags(engine: Engine, views: Sequence[GroupView], name: str = "") -> list[GroupView]:
    """Returns `views` with each consumer group's lag filled in from Redis.

    If `name` is given, only that group's lag is read.
    """
    return queries.add_lags(views, chain(*engine.run_on_shards(queries.get_group_lags, name)))


def full_channels(engine: Engine) -> list[ChannelView]:
    """Reads the channels that are full, sorted by name."""
    views: list[ChannelView] = []
    for shard in range(engine.shards):
        key = bus_keys.full_channels(keys.root(engine.namespace, shard))
        for names in chunks(sorted(scan_set(engine, shard, key)), SMALL_PAGE):
            views += engine.run(queries.list_channels(shard, *names))
    # Keep only the channels that are still full. The Redis set can be out of date if a channel's
    # capacity was recently raised.
    return sorted((view for view in views if view.is_full), key=lambda view: view.name)


def read_results(
    engine: Engine,
    messages: Sequence[OutgoingMessage],
    replies: Sequence[PublishReply],
    policy: OverflowPolicy,
) -> list[PublishResult]:
    """Converts script replies to publish results. Raises AgentNotFound or ChannelFull."""
    published = results(messages, replies)
    if policy.mode == "shed":
        return published
    refused = [message for message, reply in zip(messages, replies, strict=True) if reply.full]
    if refused:
        raise channel_full(refused, len(messages), read_lags(engine, refused[0].channel))
    return published


def read_lags(engine: Engine, channel: str) -> dict[str, int]:
    """Reads how far each consumer group lags behind on a channel, for an error message.

    Returns {} if the read fails.
    """
    call = queries.list_channels(shard_of_channel(channel, engine.shards), channel)
    with suppress(CoordqError):
        for view in engine.run(call):
            return view.lags
    return {}


def _unknown(name: str) -> NotFound:
    return NotFound(
        f"There is no group {name!r}: `coordq bus groups` lists them.", code="group-not-found"
    )


def publish_messages(
    engine: Engine, messages: Sequence[OutgoingMessage], policy: OverflowPolicy
) -> list[PublishResult]:
    """Publishes messages in order. `policy` says whether to wait when a channel is full.

    Raises AgentNotFound or ChannelFull, but only after all other messages have been published.
    """
    replies: dict[int, PublishReply] = {}
    for shard, indexes in batches(messages, engine.shards):
        replies |= _publish_batch(engine, shard, messages, indexes, policy)
    in_order = [replies[index] for index in range(len(messages))]
    return read_results(engine, messages, in_order, policy)


def _publish_batch(
    engine: Engine,
    shard: int,
    messages: Sequence[OutgoingMessage],
    unsent: list[int],
    policy: OverflowPolicy,
) -> dict[int, PublishReply]:
    """Publishes messages of one shard, retrying any whose channel is full.

    Args:
        unsent: The indexes in `messages` to publish. Each is removed once it is published.

    Returns:
        The last reply for each message, by its index.
    """
    deadline = math.inf if policy.wait_s is None else monotonic() + policy.wait_s
    replies: dict[int, PublishReply] = {}

    def send(mode: str) -> None:
        batch = [messages[index] for index in unsent]
        nonce = f"{ONCE}{batch[0].id}:{batch[0].channel}" if policy.once else uuid4().hex
        if policy.owner:
            nonce += f" {policy.owner}"
        batch_replies = engine.run(publish(shard, batch, mode=mode, nonce=nonce))
        replies.update(zip(unsent, batch_replies, strict=True))
        unsent[:] = [index for index in unsent if replies[index].full]

    mode = policy.mode
    send(mode)
    if not unsent or mode != "wait":
        return replies
    # Avoid a deadlock between listeners that each wait to publish to the other's full channel. The
    # LOOP mode lets the messages use spare capacity that a channel reserves for this case.
    if _is_feedback_loop({messages[index].channel for index in unsent}):
        mode = LOOP
        send(mode)
    if not unsent:
        return replies
    with waiting():
        while unsent and (left_s := deadline - monotonic()) > 0:
            first = messages[unsent[0]]
            if mode != LOOP and _waits_in_cycle(engine, first.channel):
                mode = LOOP
            else:
                _wait_for_room(engine, shard, first, left_s)
            send(mode)
    return replies


def _is_feedback_loop(channels: set[str]) -> bool:
    """Returns whether the running listener would publish back into a channel that triggered it.

    Suppose that a message in channel A causes a message in B, whose listener now publishes to A. If
    A is full, waiting for room could deadlock, because A's listeners may be waiting for room in B.
    The same holds for a listener that publishes to its own channel.
    """
    message = current_message()
    return message is not None and not channels.isdisjoint(channels_passed(message))


def _waits_in_cycle(engine: Engine, channel: str) -> bool:
    """Returns whether the running listener would deadlock by waiting for room in `channel`.

    For example, this listener consumes A and waits for room in B, while the listeners of B wait for
    room in A.
    """
    message = current_message()
    if message is None:
        return False
    try:
        return engine.run(find_channel_cycle(message.channel, channel))
    except Refused, RedisUnreachable:
        return False  # The check is best effort, so assume that there is no deadlock.


def _wait_for_room(engine: Engine, shard: int, message: OutgoingMessage, left_s: float) -> None:
    """Blocks until the message's channel may have room, for at most `left_s` and BLOCK_S."""
    space = bus_keys.space(keys.root(engine.namespace, shard), message.lane + message.channel)
    block_s = min(left_s, BLOCK_S)
    began = monotonic()
    engine.execute(shard, "BLPOP", space, blocking(block_s), timeout_s=block_s)
    metrics.PUBLISH_BLOCKED.add(monotonic() - began)
