"""Calls that create, reserve and clean up consumer groups.

Each message goes to one consumer of every group that subscribed. A consumer that reads in causal
order must first reserve its group, which makes it the group's only consumer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import starmap
from typing import Any, Final, NamedTuple

from coordq.base.durations import as_seconds
from coordq.base.json_fields import JSONFields
from coordq.base.number_validation import is_number, whole
from coordq.base.untrusted_data import none_if_damaged
from coordq.engine.call import Call, NamedArguments, chunks, named_call
from coordq.errors import InvalidOption, invalid_time
from coordq.fleet.bus.channel import PATTERNS_MAX, check_group
from coordq.work.handlers.topics import check_pattern, includes_events

VISIBILITY_MIN_S: Final = 0.1
VISIBILITY_MAX_S: Final = 86_400.0
DELIVERIES_MAX: Final = 1000
ABANDON_MAX_S: Final = 10 * 365 * 86_400.0
_FIELDS: Final = {
    "visibility": "visibility_s",
    "max_deliveries": "max_deliveries",
    "ordered": "ordered",
    "ephemeral": "ephemeral",
    "abandon": "abandon_s",
}
"""Maps each option to its `ConsumerGroup` field, in the order in which settings are stored."""

LEASE_S: Final = 30.0
"""How long a consumer's exclusive reservation of a group lasts unless it is renewed."""
CHANNELS_MAX: Final = 64
"""The maximum number of channels that one `acquire_exclusive_consumer` call checks."""
# Whether a channel has more messages for a group. See lua/bus/acquire_exclusive_consumer.lua.


@dataclass(frozen=True, slots=True)
class ConsumerGroup(JSONFields):
    """A group of consumers that share messages.

    The group `@<agent>` also receives the mailbox of the agent, and broadcasts.

    Raises:
        InvalidInput: A name is not valid (`invalid-name`), or a topic or pattern is not valid
            (`invalid-topic`).
        InvalidOption: An argument is not valid.
    """

    name: str
    patterns: tuple[str, ...] = ()
    """The topic patterns that the group subscribes to. See `coordq.work.handlers.topics`."""
    visibility_s: float = 30.0
    """A message without an acknowledgement is redelivered after this time."""
    max_deliveries: int = 5
    """The number of deliveries after which a message becomes a dead letter."""
    ordered: bool = False
    """Whether each channel delivers its next message only after the last was acknowledged."""
    ephemeral: bool = False
    """Whether the group is removed a minute after its last consumer was active."""
    abandon_s: float = 86_400.0
    """How long messages may wait without a consumer, or 0 for no limit.

    With the default, the group then stops blocking a full topic. With another value, it is removed.
    In both cases, the messages that it gives up become dead letters.
    """

    def __post_init__(self) -> None:
        check_group(self.name)
        if len(self.patterns) > PATTERNS_MAX:
            raise InvalidOption(f"Group {self.name!r}: use at most {PATTERNS_MAX} patterns.")
        for pattern in self.patterns:
            check_pattern(pattern)
        _check_seconds("visibility_timeout", self.visibility_s, VISIBILITY_MIN_S, VISIBILITY_MAX_S)
        _check_seconds("idle_timeout", self.abandon_s, 0, ABANDON_MAX_S)
        whole("max_deliveries", self.max_deliveries, 1, DELIVERIES_MAX)


def encode_group(group: ConsumerGroup) -> str:
    """Encodes a group's settings and patterns for the hash bus:groups (lua/bus/lib/group.lua)."""
    numbers = (
        round(group.visibility_s * 1000),
        group.max_deliveries,
        int(group.ordered),
        int(group.ephemeral),
        round(group.abandon_s * 1000),
        int(wants_events(group)),
    )
    return " ".join(map(str, (*numbers, *group.patterns)))


def wants_events(group: ConsumerGroup) -> bool:
    """Returns whether any of the group's patterns matches coordq's own events."""
    return any(map(includes_events, group.patterns))


def _check_seconds(option: str, value: object, minimum: float, maximum: float) -> None:
    if not is_number(value, minimum, maximum):
        raise invalid_time(
            option, f"{option}={value!r}: give seconds, from {minimum:g} to {maximum:g}."
        )


def new_group(name: str, *patterns: str, **options: Any) -> ConsumerGroup:
    """Creates a group from the options of `subscribe`.

    Args:
        **options: `visibility` and `abandon` as durations, and `max_deliveries`,
            `ordered` and `ephemeral` as in `ConsumerGroup`. None means the default.
    """
    values: dict[str, Any] = {
        _FIELDS[option]: as_seconds(value) for option, value in options.items() if value is not None
    }
    return ConsumerGroup(name, tuple(patterns), **values)


def explicit_settings(options: dict[str, Any]) -> tuple[int, ...]:
    """Returns which group settings the caller has set, meaning the options that are not None.

    Each setting is identified by its 1-based position in `_FIELDS`. If the group already exists,
    the Lua scripts change only these settings.
    """
    return tuple(
        position for position, option in enumerate(_FIELDS, 1) if options.get(option) is not None
    )


@none_if_damaged
def read_group(name: str, text: str) -> ConsumerGroup:
    """Parses a value of the hash bus:groups. Returns None if the value is malformed."""
    words = text.split(" ")
    visibility, deliveries, ordered, ephemeral, abandon, _ = map(int, words[:6])
    group = ConsumerGroup(
        name,
        visibility_s=visibility / 1000,
        max_deliveries=deliveries,
        ordered=ordered == 1,
        ephemeral=ephemeral == 1,
        abandon_s=abandon / 1000,
    )
    # Set the patterns directly, to skip the constructor's PATTERNS_MAX check. A stored group may
    # exceed that limit, because it combines the patterns of all its consumers.
    object.__setattr__(group, "patterns", tuple(map(check_pattern, words[6:])))
    return group


def subscribe(
    shard: int, group: ConsumerGroup, *, only_new: bool = False, for_session: bool = False
) -> Call[bool]:
    """Creates or changes a group on one shard. Run this call on every shard.

    Returns False if the group exists with other settings and was not changed, and otherwise True.

    Args:
        only_new: Do not change a group that exists.
        for_session: The group is a mailbox that may be removed once no session needs it.
    """
    defaults = ConsumerGroup(group.name)
    changed = {
        option: getattr(group, field)
        for option, field in _FIELDS.items()
        if getattr(group, field) != getattr(defaults, field)
    }
    named = explicit_settings(changed)
    args: NamedArguments = {
        "group": group.name,
        "settings": encode_group(group),
        "events": int(wants_events(group)),
        "only_new": int(only_new),
        "for_session": int(for_session),
        "named": named,
    }
    return named_call("bus/subscribe", shard, args, lambda reply: reply == 1)


def unsubscribe(shard: int, name: str) -> Call[bool]:
    """Removes a group on one shard. Returns False if the group does not exist.

    The group's messages are dropped later, by `cleanup`.
    """
    return Call("bus/unsubscribe", shard, (name,), lambda reply: reply == 1)


class ExclusiveConsumerReply(NamedTuple):
    """The result of trying to reserve a group for a single consumer."""

    owner: str
    """The other consumer that has reserved the group, or "" if the reservation succeeded."""
    remaining: dict[str, int]
    """What the consumer has yet to receive from each channel.

    The values are BUS.HAS_ALL, BUS.HAS_UNREAD and BUS.COMES_LATER.
    """


def acquire_exclusive_consumer(
    shard: int, group: str, consumer: str, *, lease_s: float = LEASE_S, channels: Sequence[str] = ()
) -> Call[ExclusiveConsumerReply]:
    """Reserves a group for one consumer for `lease_s` seconds. A lease of 0 releases the group.

    Args:
        channels: Up to 64 channels to check for remaining messages.
    """

    def read(reply: Any) -> ExclusiveConsumerReply:
        other, *coming = reply
        return ExclusiveConsumerReply(other, dict(zip(channels, coming, strict=False)))

    args: tuple[str | int, ...] = (group, consumer, round(lease_s * 1000), *channels)
    return Call("bus/acquire_exclusive_consumer", shard, args, read)


@dataclass(frozen=True, slots=True)
class RemovedGroup:
    """A group that was removed."""

    group: str
    reason: str
    """Why the group was removed: "unsubscribed", "ephemeral", "abandoned" or "unused".

    See lua/bus/cleanup.lua.
    """
    messages: int
    """The number of messages on this shard that the group had not acknowledged."""


@dataclass(frozen=True, slots=True)
class BusCleanupPage:
    """The result of one `cleanup` call."""

    cursor: str
    """The cursor of the next page; "" at the end."""
    removed_groups: tuple[RemovedGroup, ...]
    released_messages: int
    """The number of messages that were dropped because their group was removed."""
    removed_consumers: int
    removed_channels: int
    """The number of channels removed because they were empty for ten minutes or had no groups."""


def cleanup(
    shard: int, cursor: str = "", *, limit: int = 200, epoch: int | None = None
) -> Call[BusCleanupPage]:
    """Cleans up a page of groups or channels, and drops up to `limit` (at most 500) messages.

    Running the call raises StaleEpoch if the caller is no longer the leader.

    Args:
        epoch: The caller's epoch if the caller is the leading supervisor, and None otherwise.
    """
    return Call("bus/cleanup", shard, ("" if epoch is None else epoch, cursor, limit), _read_page)


def _read_page(reply: Any) -> BusCleanupPage:
    cursor, groups, *counts = reply
    removed_groups = tuple(starmap(RemovedGroup, chunks(groups, 3)))
    return BusCleanupPage(cursor, removed_groups, *counts)
