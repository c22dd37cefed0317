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
from coordq.bus.delivery_report import (
    DeliveryLogLine,
    DeliveryReport,
    GroupDelivery,
    get_open_deliveries,
    search_delivery_log,
)
from coordq.bus.queries import ChannelView, GroupView
from coordq.client.operations.operation import Operation, chunks
from coordq.engine.call import Call
from coordq.errors import CoordqError, InvalidInput, NotFound
from coordq.ids import is_id, shard_of
from coordq.number_validation import whole

CLEANUP_PAGES_MAX: Final = 50
"""Pages that are cleaned up at once; the leading supervisor does the rest."""
NAMED_MAX: Final = 10
"""How many groups an error message lists at most."""


def add_group(shards: int, group: ConsumerGroup, *, only_new: bool = False) -> Operation[None]:
    """Creates or changes a consumer group on all shards."""
    for shard in range(shards):
        yield consumer_group.subscribe(shard, group, only_new=only_new)


def delete_group(shards: int, name: str) -> Operation[None]:
    """Deletes a consumer group and the messages that wait for it.

    Raises NotFound (group-not-found).
    """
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
        raise NotFound(
            f"There is no group {name!r}: `coordq bus groups` lists them.", code="group-not-found"
        )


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
    """Reads one channel. Raises NotFound (channel-not-found)."""
    shard = shard_of_channel(check_channel(name), shards)
    found: list[ChannelView] = yield queries.list_channels(shard, name)
    if not found:
        raise NotFound(
            f"Channel {name!r} has no messages and had none lately: see `coordq bus list`.",
            code="channel-not-found",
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
    """Reads one consumer group. Raises NotFound (group-not-found)."""
    found = yield from groups(shards, check_group(name))
    if not found:
        raise NotFound(
            f"There is no group {name!r}: `coordq bus groups` lists them.", code="group-not-found"
        )
    return found[0]


def delivery(shards: int, message_id: str) -> Operation[DeliveryReport]:
    """Reads what became of a message.

    Raises InvalidInput (invalid-message), NotFound (message-not-found).
    """
    if not isinstance(message_id, str) or not is_id(message_id):
        raise InvalidInput(
            f"{message_id!r:.60} is not an id: give `publish(...).id`.", code="invalid-message"
        )
    for offset in range(shards):  # an id that the publisher chose may name another shard
        shard = (shard_of(message_id) + offset) % shards
        lines = yield from _read_delivery_log(shard, message_id)
        while lines:
            states = yield from _group_deliveries(shard, lines)
            # A group that has given it up meanwhile looks as if it had acknowledged it.
            before, lines = lines, (yield from _read_delivery_log(shard, message_id))
            if lines == before:
                return DeliveryReport(message_id, lines[-1].place[1:], states)
    raise NotFound(
        f"There is no record of message {message_id}. Check the id: a shard remembers about its "
        "last 50,000 messages for a day, but no turns of sessions, and none without receivers.",
        code="message-not-found",
        id=message_id,
    )


def _read_delivery_log(shard: int, message_id: str) -> Operation[list[DeliveryLogLine]]:
    """Reads all lines about a message, the newest first; none if the first one has expired."""
    cursor, lines = "+", list[DeliveryLogLine]()
    while cursor:
        cursor, page = yield search_delivery_log(shard, message_id, cursor)
        lines += page
    return lines if lines and lines[-1].what == "published" else []


def _group_deliveries(
    shard: int, lines: Sequence[DeliveryLogLine]
) -> Operation[tuple[GroupDelivery, ...]]:
    """Reads the state in each group, by the newest line that names the group."""
    states: dict[str, GroupDelivery] = {}
    for line in lines:
        names = [name for name in line.groups.split(",") if name not in states]
        if line.what in {"dead", "dropped"}:
            states |= {name: GroupDelivery(name, line.what, reason=line.reason) for name in names}
            continue
        states |= {name: GroupDelivery(name, "acknowledged") for name in names}
        for some in chunks(names):
            found = yield get_open_deliveries(shard, line.place, line.entry_id, some)
            states |= {each.group: each for each in found}
    return tuple(states[name] for name in sorted(lines[-1].groups.split(",")))


def check_delivered(report: DeliveryReport) -> None:
    """Raises CoordqError (delivery-incomplete) unless all groups have acknowledged a message."""
    missing = [f"{one.group} ({one.state})" for one in report.groups if one.state != "acknowledged"]
    if missing:
        more = f" and {len(missing) - NAMED_MAX} more" if len(missing) > NAMED_MAX else ""
        raise CoordqError(
            f"Message {report.id} was published, but not acknowledged by "
            f"{', '.join(missing[:NAMED_MAX])}{more}: see `coordq bus delivery {report.id}`.",
            code="delivery-incomplete",
            id=report.id,
            missing=list(report.missing),
        )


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
