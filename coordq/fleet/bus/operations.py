"""Publishes messages, and manages consumer groups, for the bus, sessions and subscriptions."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final
from uuid import uuid4

from coordq.base import metrics
from coordq.base.blocking_waits import current_message_claim, waiting
from coordq.base.clock import monotonic
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import BLOCK_S, blocking
from coordq.errors import NotFound, RedisUnreachable, Refused
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls import consumer_group, queries
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, cleanup
from coordq.fleet.bus.calls.publish import LOOP, ONCE, PublishReply, find_channel_cycle, publish
from coordq.fleet.bus.calls.queries import GroupView
from coordq.fleet.bus.channel import check_group
from coordq.fleet.bus.model import OutgoingMessage
from coordq.fleet.bus.publishing import OverflowPolicy, PublishResult, batches, results
from coordq.work.handlers.hop_limit import channels_passed

CLEANUP_PAGES_MAX: Final = 250
"""Pages that are cleaned up at once; the leading supervisor does the rest."""


async def add_group(engine: AsyncEngine, group: ConsumerGroup, *, only_new: bool = False) -> None:
    """Creates or changes a consumer group on all shards."""
    for shard in range(engine.shards):
        await engine.run(consumer_group.subscribe(shard, group, only_new=only_new))


async def delete_group(engine: AsyncEngine, name: str) -> None:
    """Deletes a consumer group and the messages that wait for it.

    Raises NotFound (group-not-found).
    """
    check_group(name)
    known = False
    for shard in range(engine.shards):
        known = await engine.run(consumer_group.unsubscribe(shard, name)) or known
    for shard in range(engine.shards if known else 0):
        cursor = "c0"
        pages = 0
        while cursor and pages < CLEANUP_PAGES_MAX:
            swept = await engine.run(cleanup(shard, cursor))
            cursor = swept.cursor
            pages = pages + 1
    if not known:
        raise _unknown(name)


async def groups(
    engine: AsyncEngine, name: str = "", *, first_shard_only: bool = False
) -> list[GroupView]:
    """Reads all consumer groups, or one, summed over all shards, by name."""
    found: list[GroupView] = []
    for shard in range(1 if first_shard_only else engine.shards):
        found += await engine.run(queries.get_groups(shard, name))
    return queries.merge_groups(found)


async def group(engine: AsyncEngine, name: str, *, first_shard_only: bool = False) -> GroupView:
    """Reads one consumer group. Raises NotFound (group-not-found)."""
    found = await groups(engine, check_group(name), first_shard_only=first_shard_only)
    if not found:
        raise _unknown(name)
    return found[0]


def _unknown(name: str) -> NotFound:
    return NotFound(
        f"There is no group {name!r}: `coordq bus groups` lists them.", code="group-not-found"
    )


async def publish_messages(
    engine: AsyncEngine, messages: Sequence[OutgoingMessage], policy: OverflowPolicy
) -> list[PublishResult]:
    """Publishes messages in order, and waits for room as the policy says.

    Raises AgentNotFound, ChannelFull, both after all other messages were published.
    """
    replies: dict[int, PublishReply] = {}
    for shard, places in batches(messages, engine.shards):
        replies |= await _publish_batch(engine, shard, messages, places, policy)
    return results(messages, [replies[at] for at in range(len(messages))], policy)


async def _publish_batch(
    engine: AsyncEngine,
    shard: int,
    messages: Sequence[OutgoingMessage],
    places: list[int],
    policy: OverflowPolicy,
) -> dict[int, PublishReply]:
    deadline = math.inf if policy.wait_s is None else monotonic() + policy.wait_s
    replies: dict[int, PublishReply] = {}

    async def send(mode: str) -> None:
        some = [messages[at] for at in places]
        nonce = f"{ONCE}{some[0].id}:{some[0].channel}" if policy.once else uuid4().hex
        if policy.owner:
            nonce += f" {policy.owner}"
        done = await engine.run(publish(shard, some, mode=mode, nonce=nonce))
        replies.update(zip(places, done, strict=True))
        places[:] = [at for at in places if replies[at].full]

    await send(policy.mode)
    if not places or policy.mode != "wait":
        return replies
    mode = LOOP if _is_feedback_loop({messages[at].channel for at in places}) else policy.mode
    if mode == LOOP:
        await send(mode)
    if places:
        with waiting():
            while places and (left_s := deadline - monotonic()) > 0:
                if mode != LOOP and await _waits_in_cycle(engine, messages[places[0]].channel):
                    mode = LOOP
                else:
                    await _wait_for_room(engine, shard, messages[places[0]], left_s)
                await send(mode)
    return replies


def _is_feedback_loop(channels: set[str]) -> bool:
    """Whether the caller handles a message that came through one of these channels.

    Then the room that it would wait for may be taken by messages that wait for the caller.
    """
    claim = current_message_claim()
    return claim is not None and not channels.isdisjoint(channels_passed(claim.message))


async def _waits_in_cycle(engine: AsyncEngine, channel: str) -> bool:
    """Whether the listeners of a full channel wait for the room that the caller's message takes."""
    if (claim := current_message_claim()) is None:
        return False
    try:
        return await engine.run(find_channel_cycle(claim.message.channel, channel))
    except (Refused, RedisUnreachable):
        return False  # there may be room all the same


async def _wait_for_room(
    engine: AsyncEngine, shard: int, message: OutgoingMessage, left_s: float
) -> None:
    space = bus_keys.space(keys.root(engine.namespace, shard), message.lane + message.channel)
    block_s = min(left_s, BLOCK_S)
    began = monotonic()
    await engine.execute(shard, "BLPOP", space, blocking(block_s), timeout_s=block_s)
    metrics.PUBLISH_BLOCKED.add(monotonic() - began)
