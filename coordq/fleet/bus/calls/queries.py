"""Calls that read channels, groups and the delivery of a message, and that set capacities."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.base.number_validation import whole
from coordq.base.untrusted_data import count_or_zero
from coordq.base.wording import join_names, pluralize
from coordq.engine.call import Call, as_dict, chunks, paged
from coordq.engine.codes import MEMBERSHIP
from coordq.errors import CoordqError, InvalidOption
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, read_group
from coordq.fleet.bus.channel import check_channel
from coordq.work.handlers.topics import check_pattern

_COUNT_FIELDS = (
    *("critical", "normal", "low", "bytes", "max_entries", "max_bytes"),
    *("published", "handled"),
)
COUNTERS = ("taken", "again", "handled", "nacked", "dead", "dropped")
NAMED_MAX: Final = 10
"""How many groups an error message lists at most."""
SENT_BY_STAND_IN: Final = "sent-by-stand-in"
LEFT_TO_STAND_IN: Final = "left-to-stand-in"
"""The reason for dropping a broadcast to an absent agent whose stand-in also received it.

A colon and the stand-in's group name are appended.
"""
ENTRIES_MAX: Final = 100_000_000
BYTES_MAX: Final = 2**40


@dataclass(frozen=True, slots=True)
class ChannelView(JSONFields):
    """The state of a channel."""

    JSON_PROPERTIES = ("slowest_group",)

    name: str
    shard: int
    used_ms: int
    """When a message was last published, in milliseconds since 1970; 0 means never."""
    critical: int
    """The number of critical-priority messages that at least one group has not acknowledged.

    `normal` and `low` count the same for the other priorities.
    """
    normal: int
    low: int
    bytes: int
    """The total size of the unacknowledged messages, as counted towards `max_bytes`."""
    max_entries: int
    """The maximum number of unacknowledged messages."""
    max_bytes: int
    published: int
    """The number of messages published. It resets when the channel stays empty for ten minutes."""
    handled: int
    """Messages that every group has acknowledged."""
    groups: tuple[str, ...]
    leaving: tuple[str, ...]
    """Deleted groups whose unacknowledged messages are still being removed from this channel."""
    full_ms: int = 0
    """When a publisher last had to wait for room, in milliseconds since 1970; 0 means never."""
    is_full: bool = False
    """Whether the channel is full.

    This becomes True when a new message does not fit, and False once the backlog has shrunk by a
    fifth.
    """
    lags: dict[str, int] = field(default_factory=dict)
    """The number of unfinished messages for each group, largest first.

    Groups without a backlog are omitted. For sessions, this is always empty.
    """

    @property
    def slowest_group(self) -> str | None:
        """The group that is furthest behind, or None if no message waits."""
        return next(iter(self.lags), None)

    @property
    def entries(self) -> int:
        """Messages that at least one group has not acknowledged."""
        return self.critical + self.normal + self.low

    @property
    def fill_level(self) -> float:
        """How full the channel is, as a fraction. At 1, it rejects messages of normal priority."""
        return max(self.entries / max(1, self.max_entries), self.bytes / max(1, self.max_bytes))


@dataclass(frozen=True, slots=True)
class GroupView(JSONFields):
    """The state of a group."""

    JSON_HIDDEN: ClassVar = ("group", "counters")

    group: ConsumerGroup
    unread_streams: int
    """The number of streams with unread messages. A channel has one stream for each priority."""
    in_flight: int
    """The number of messages that consumers hold or that are waiting for redelivery."""
    counters: dict[str, int]
    """The group's lifetime message counts.

    The keys are "taken" (delivered), "again" (redelivered), "handled", "nacked", "dead" and
    "dropped".
    """
    consumers: dict[str, int] = field(default_factory=dict)
    """When each consumer was last active, in milliseconds since 1970."""
    lag: int = 0
    """The number of unfinished messages, both unread and in flight."""
    oldest_age_ms: int | None = None
    """The age of the oldest unfinished message in milliseconds, or None if there is none."""

    @property
    def name(self) -> str:
        """The name of the group."""
        return self.group.name

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON."""
        return {**self.group.to_json(), **JSONFields.to_json(self), **self.counters}


def describe_lags(lags: Mapping[str, int]) -> str:
    """Returns a clause for an error message that names the slowest groups in `lags`."""
    if not lags:
        return "it has too many unacknowledged messages"
    (slowest, lag), *others = lags.items()
    text = f"the group {slowest!r} is {pluralize(lag, 'message')} behind"
    if others:
        text += f", followed by {join_names([f'{name!r} ({lag:,})' for name, lag in others], 3)}"
    return text


def deletion_hint(lags: Mapping[str, int]) -> str:
    """Returns a hint on how to delete the slowest group, or "" if `lags` is empty."""
    for slowest in lags:
        return f" If that group's agent will not return, run `coordq bus delete-group {slowest}`."
    return ""


def list_channels(
    shard: int, *names: str, offset: int = 0, limit: int = 500
) -> Call[list[ChannelView]]:
    """Lists a page of channels, most recently used first, or only the channels in `names`."""
    args = (" ".join(names), offset, limit)
    read = partial(_read_channel, shard)
    return paged("bus/list_channels", shard, args, lambda reply: list(map(read, reply[1])))


def _read_channel(shard: int, reply: Any) -> ChannelView:
    name, used, *numbers, groups, full_ms, is_full, lags = reply
    memberships = as_dict(groups)
    active = {group for group, state in memberships.items() if state == MEMBERSHIP.ACTIVE}
    behind = [(group, lag) for group, lag in zip(memberships, lags, strict=False) if lag]
    behind.sort(key=lambda pair: (-pair[1], pair[0]))
    counts = dict(zip(_COUNT_FIELDS, map(count_or_zero, numbers), strict=True))
    return ChannelView(
        name=name,
        shard=shard,
        used_ms=round(float(used)),
        groups=tuple(sorted(active)),
        leaving=tuple(sorted(memberships.keys() - active)),
        full_ms=count_or_zero(full_ms),
        is_full=is_full == 1,
        lags=dict(behind),
        **counts,
    )


def get_groups(shard: int, name: str = "") -> Call[list[GroupView]]:
    """Lists all groups, or only the group `name`."""
    return paged("bus/get_groups", shard, (name,), _read_groups)


def _read_groups(reply: Any) -> list[GroupView]:
    _, rows = reply
    views = {view.name: view for view in map(_read_group_view, rows) if view is not None}
    return list(views.values())  # Deduplicated, because a scan may return a group twice.


def _read_group_view(reply: Any) -> GroupView | None:
    name, text, unread_streams, in_flight, counters, consumers = reply
    group = read_group(name, text)
    if group is None:
        return None
    values = as_dict(counters)
    seen = {consumer: round(float(seen_ms)) for consumer, seen_ms in as_dict(consumers).items()}
    counts = {counter: count_or_zero(values.get(counter)) for counter in COUNTERS}
    return GroupView(group, unread_streams, in_flight, counts, seen)


def merge_groups(views: Iterable[GroupView]) -> list[GroupView]:
    """Combines the states of groups from several shards. Sorted by name."""
    merged: dict[str, GroupView] = {}
    for view in views:
        known = merged.get(view.name)
        if known is None:
            merged[view.name] = view
            continue
        consumers = {
            consumer: max(known.consumers.get(consumer, 0), view.consumers.get(consumer, 0))
            for consumer in {**known.consumers, **view.consumers}
        }
        merged[view.name] = GroupView(
            known.group,
            known.unread_streams + view.unread_streams,
            known.in_flight + view.in_flight,
            {counter: known.counters[counter] + view.counters[counter] for counter in COUNTERS},
            consumers,
        )
    return [merged[name] for name in sorted(merged)]


class ChannelLag(NamedTuple):
    """How far a group is behind in one channel."""

    group: str
    lag: int
    oldest_age_ms: int


def get_group_lags(shard: int, name: str = "") -> Call[list[ChannelLag]]:
    """Reads the lags of all groups, or only of the group `name`: one for each channel."""

    def read(reply: Any) -> list[ChannelLag]:
        _, rows = reply
        lags: dict[tuple[str, str], ChannelLag] = {}
        for group, channel, lag, age_ms in rows:
            other_priority = lags.get((group, channel))
            oldest_age_ms = max(age_ms, other_priority.oldest_age_ms if other_priority else 0)
            lags[group, channel] = ChannelLag(group, lag, oldest_age_ms)
        return list(lags.values())

    return paged("bus/get_group_lags", shard, (name,), read)


def add_lags(views: Iterable[GroupView], lags: Iterable[ChannelLag]) -> list[GroupView]:
    """Returns the groups with the sum of their lags in all channels."""
    by_name = {view.name: view for view in views}
    for group, lag, age_ms in lags:
        if view := by_name.get(group):
            oldest_age_ms = max(age_ms, view.oldest_age_ms or 0)
            by_name[group] = replace(view, lag=view.lag + lag, oldest_age_ms=oldest_age_ms)
    return list(by_name.values())


@dataclass(frozen=True, slots=True)
class GroupDelivery(JSONFields):
    """The state of a message in one consumer group."""

    group: str
    """The name of the group, which is `@<agent>` for an agent's mailbox."""
    state: str
    """One of "waiting", "held" (by a consumer), "acknowledged", "dead" and "dropped"."""
    consumer: str = ""
    """The consumer that holds the message, if the state is "held"."""
    deliveries: int | None = None
    """The number of deliveries so far, if the state is "waiting" or "held"."""
    reason: str = ""
    """Why the message is dead or dropped, in up to 200 bytes.

    For a broadcast to an absent agent, this may instead say that another agent stood in for it.
    """


@dataclass(frozen=True, slots=True)
class DeliveryReport(JSONFields):
    """The delivery state of one message in each consumer group."""

    JSON_PROPERTIES = ("acknowledged", "missing")

    id: str
    channel: str
    groups: tuple[GroupDelivery, ...]
    """The groups that were subscribed when the message was published, sorted by name."""

    @property
    def acknowledged(self) -> tuple[str, ...]:
        """The groups that have acknowledged the message."""
        return tuple(delivery.group for delivery in self.groups if delivery.state == "acknowledged")

    @property
    def missing(self) -> tuple[str, ...]:
        """The groups that have not acknowledged the message."""
        return tuple(delivery.group for delivery in self.groups if delivery.state != "acknowledged")

    @property
    def ended(self) -> bool:
        """Whether every group has either acknowledged the message or given up on it."""
        return not any(delivery.state in {"waiting", "held"} for delivery in self.groups)


class DeliveryLogLine(NamedTuple):
    """One line of the delivery log. See lua/bus/lib/delivery_log.lua."""

    entry_id: str
    what: str
    place: str
    groups: str
    reason: str


def search_delivery_log(shard: int, message_id: str) -> Call[list[DeliveryLogLine]]:
    """Returns all lines of the delivery log that concern a message, newest first."""

    def read(reply: Any) -> list[DeliveryLogLine]:
        return [DeliveryLogLine(*line.split(" ", 4)) for line in reply[1]]

    return paged("bus/search_delivery_log", shard, (message_id,), read)


def get_open_deliveries(
    shard: int, place: str, entry_id: str, groups: Sequence[str]
) -> Call[list[GroupDelivery]]:
    """Checks up to 100 groups, and returns the deliveries that are still waiting or held."""

    def read(reply: Any) -> list[GroupDelivery]:
        return [
            GroupDelivery(group, "held" if holder else "waiting", holder, count)
            for group, holder, count in chunks(reply, 3)
        ]

    return Call("bus/get_open_deliveries", shard, (place, entry_id, *groups), read)


def credit_stand_in(delivery: GroupDelivery, states: Mapping[str, GroupDelivery]) -> GroupDelivery:
    """Returns the delivery state to report for an agent that may have a stand-in.

    If a broadcast goes to both an absent agent and its stand-in, the agent's copy is dropped as a
    duplicate. In that case, this returns the stand-in's state instead of "dropped". Ordinary
    deliveries are returned unchanged.
    """
    acting = delivery
    reason = ""
    for _ in states:  # Follow the chain, since a stand-in may have a stand-in of its own.
        code, _colon, stand_in = acting.reason.partition(":")
        if acting.state != "dropped" or code not in {SENT_BY_STAND_IN, LEFT_TO_STAND_IN}:
            break
        if code == SENT_BY_STAND_IN:
            reason = reason or "the agent is away, and its stand-in has sent the broadcast"
            return replace(delivery, state="acknowledged", reason=reason)
        left = f"the agent is away, and the broadcast also went to its stand-in {stand_in}"
        if stand_in not in states:
            return replace(acting, group=delivery.group, reason=left)
        reason = reason or left
        acting = states[stand_in]
    return replace(acting, group=delivery.group, reason=acting.reason or reason)


def check_delivered(report: DeliveryReport) -> None:
    """Raises CoordqError (delivery-incomplete) unless all groups have acknowledged a message."""
    missing = [
        f"{delivery.group} ({delivery.state})"
        for delivery in report.groups
        if delivery.state != "acknowledged"
    ]
    if missing:
        raise CoordqError(
            f"Message {report.id} was published, but not acknowledged by "
            f"{join_names(missing, NAMED_MAX)}: see `coordq bus delivery {report.id}`.",
            code="delivery-incomplete",
            id=report.id,
            missing=list(report.missing),
        )


class ChannelCapacity(NamedTuple):
    """The capacity of a channel, or of all channels that match a pattern."""

    channel: str
    max_entries: int
    max_bytes: int

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON."""
        return self._asdict()


def set_channel_capacity(
    shard: int, channel: str, *, entries: int | None, max_bytes: int | None
) -> Call[ChannelCapacity]:
    """Sets the capacity of a channel, or of all channels that match a pattern, on one shard.

    The call must be run on every shard. A channel uses the setting for its exact name if there is
    one, and otherwise the longest matching pattern. The pattern `**` matches every channel.

    If `entries` or `max_bytes` is None, that setting is unchanged. Raises InvalidInput
    (invalid-topic), InvalidOption.

    Args:
        entries: The maximum number of messages. 0 restores the default.
    """
    if "*" in channel and channel != "*":
        check_pattern(channel)
    else:
        check_channel(channel)
    if entries is None and max_bytes is None:
        raise InvalidOption("Give max_entries, max_bytes or both.", option="max_entries")
    arguments = (
        channel,
        "" if entries is None else whole("max_entries", entries, most=ENTRIES_MAX),
        "" if max_bytes is None else whole("max_bytes", max_bytes, most=BYTES_MAX),
    )
    return Call(
        "bus/set_channel_capacity", shard, arguments, lambda reply: ChannelCapacity(channel, *reply)
    )


def get_channel_capacities(shard: int) -> Call[list[ChannelCapacity]]:
    """Returns all capacities that were set, sorted by name. They are the same on every shard."""
    return paged("bus/get_channel_capacities", shard, (), _read_capacities)


def _read_capacities(reply: Any) -> list[ChannelCapacity]:
    capacities = []
    for name, value in sorted(as_dict(reply[1]).items()):
        entries, _, size = value.partition(" ")
        if entries.isdecimal() and size.isdecimal():  # Skip malformed values.
            capacities.append(ChannelCapacity(name, int(entries), int(size)))
    return capacities
