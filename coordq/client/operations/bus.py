"""Operations on the bus of more than one step, shared by both clients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final
from uuid import uuid4

from coordq.bus import channel_capacity, consumer_group, queries
from coordq.bus import dead_letters as bus_dead_letters
from coordq.bus.channel import check_channel, check_group, shard_of_channel
from coordq.bus.cleanup import BusCleanupPage, cleanup
from coordq.bus.consumer_group import ConsumerGroup
from coordq.bus.dead_letters import DeadMessage
from coordq.bus.queries import ChannelView, GroupView
from coordq.client.operations.operation import Operation, chunks
from coordq.engine.call import Call
from coordq.errors import ChannelNotFound, GroupNotFound
from coordq.number_validation import whole

CLEANUP_PAGES_MAX: Final = 50
"""Pages that are cleaned up at once; the leading supervisor does the rest."""


def add_group(shards: int, group: ConsumerGroup, *, only_new: bool = False) -> Operation[None]:
    """Creates or changes a consumer group on all shards."""
    for shard in range(shards):
        yield consumer_group.subscribe(shard, group, only_new=only_new)


def delete_group(shards: int, name: str) -> Operation[None]:
    """Deletes a consumer group and the messages that wait for it. Raises GroupNotFound."""
    check_group(name)
    known = False
    for shard in range(shards):
        known = (yield consumer_group.unsubscribe(shard, name)) or known
    for shard in range(shards if known else 0):
        cursor, pages = "c0", 0
        while cursor and pages < CLEANUP_PAGES_MAX:
            swept: BusCleanupPage = yield cleanup(shard, cursor)
            cursor, pages = swept.cursor, pages + 1
    if not known:
        raise GroupNotFound(f"There is no group {name!r}: `coordq bus groups` lists them.")


def set_channel_capacity(
    shards: int, channel: str, entries: int, max_bytes: int
) -> Operation[None]:
    """Sets the capacity of a channel, or of all that match a pattern, on all shards."""
    for shard in range(shards):
        yield channel_capacity.set_channel_capacity(
            shard, channel, entries=entries, max_bytes=max_bytes
        )


def channel_capacities() -> Operation[list[channel_capacity.ChannelCapacity]]:
    """Reads all capacities that were set. Each shard knows them."""
    found: list[channel_capacity.ChannelCapacity] = yield channel_capacity.get_channel_capacities(0)
    return found


def channel(shards: int, name: str) -> Operation[ChannelView]:
    """Reads one channel. Raises ChannelNotFound."""
    shard = shard_of_channel(check_channel(name), shards)
    found: list[ChannelView] = yield queries.list_channels(shard, name)
    if not found:
        raise ChannelNotFound(
            f"Channel {name!r} has no messages and had none lately: see `coordq bus list`."
        )
    return found[0]


def channels(shards: int, limit: int) -> Operation[list[ChannelView]]:
    """Reads channels, the most recently used first."""
    whole("limit", limit)
    found: list[ChannelView] = []
    for shard in range(shards):
        offset = 0
        while offset < limit:
            page: list[ChannelView] = yield queries.list_channels(
                shard, offset=offset, limit=min(500, limit)
            )
            found += page
            offset += len(page)
            if len(page) < min(500, limit):
                break
    found.sort(key=lambda view: (-view.used_ms, view.name))
    return found[:limit]


def groups(shards: int, name: str = "") -> Operation[list[GroupView]]:
    """Reads all consumer groups, or one, summed over all shards, by name."""
    found: list[GroupView] = []
    for shard in range(shards):
        cursor = "0"
        while True:
            page: list[GroupView]
            cursor, page = yield queries.get_groups(shard, name, cursor=cursor)
            found += page
            if cursor == "0":
                break
    return queries.merge_groups(found)


def group(shards: int, name: str) -> Operation[GroupView]:
    """Reads one consumer group. Raises GroupNotFound."""
    found = yield from groups(shards, check_group(name))
    if not found:
        raise GroupNotFound(f"There is no group {name!r}: `coordq bus groups` lists them.")
    return found[0]


def dead_letters(shards: int, group: str, channel: str, limit: int) -> Operation[list[DeadMessage]]:
    """Reads dead letters, newest first."""
    whole("limit", limit)
    found: list[DeadMessage] = []
    for shard in range(shards):
        before, kept = "+", 0
        while kept < limit:
            page: list[DeadMessage] = yield bus_dead_letters.list_dead_letters(
                shard, before, limit=bus_dead_letters.PAGE_MAX
            )
            fit = [
                letter
                for letter in page
                if group in {"", letter.group} and channel in {"", letter.channel}
            ]
            found += fit
            kept += len(fit)
            if len(page) < bus_dead_letters.PAGE_MAX:
                break
            before = page[-1].id.partition("/")[2]
    found.sort(key=lambda letter: -letter.at_ms)
    return found[:limit]


def _all_of(
    shards: int, ids: Sequence[str], make: Callable[[int, Sequence[str]], Call[int]]
) -> Operation[int]:
    done = 0
    for shard, entries in bus_dead_letters.by_shard(ids, shards).items():
        for page in chunks(entries):
            amount: int = yield make(shard, page)
            done += amount
    return done


def requeue_dead_letters(shards: int, ids: Sequence[str]) -> Operation[int]:
    """Delivers dead letters again. Returns their number."""
    return (
        yield from _all_of(
            shards,
            ids,
            lambda shard, page: bus_dead_letters.requeue_dead_letters(
                shard, page, nonce=uuid4().hex
            ),
        )
    )


def purge_dead_letters(shards: int, ids: Sequence[str]) -> Operation[int]:
    """Deletes dead letters. Returns their number."""
    return (yield from _all_of(shards, ids, bus_dead_letters.purge_dead_letters))
