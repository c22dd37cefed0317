"""Reads the state of channels and groups."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, ClassVar

from coordq.bus.consumer_group import ConsumerGroup, read_group
from coordq.engine.call import Call
from coordq.json_fields import JSONFields
from coordq.stored_data import count_or_zero


@dataclass(frozen=True, slots=True)
class ChannelView(JSONFields):
    """The state of a channel."""

    name: str
    shard: int
    used_ms: int
    """When a message was last published, in milliseconds since 1970; 0 means never."""
    critical: int
    """Messages of each priority that at least one group has not acknowledged."""
    normal: int
    low: int
    bytes: int
    """Size of these messages, as it counts towards the capacity."""
    max_entries: int
    """The capacity of the channel."""
    max_bytes: int
    published: int
    """Messages since the channel was created. An empty channel is removed after ten minutes."""
    handled: int
    """Messages that every group has acknowledged."""
    groups: tuple[str, ...]
    leaving: tuple[str, ...]
    """Removed groups whose messages are still being released."""

    @property
    def entries(self) -> int:
        """Messages that at least one group has not acknowledged."""
        return self.critical + self.normal + self.low

    @property
    def fill_level(self) -> float:
        """How full the channel is: at 1, it accepts no more messages of normal priority."""
        return max(self.entries / max(1, self.max_entries), self.bytes / max(1, self.max_bytes))


@dataclass(frozen=True, slots=True)
class GroupView(JSONFields):
    """The state of a group."""

    JSON_HIDDEN: ClassVar = ("group", "counters")

    group: ConsumerGroup
    unread_streams: int
    """Streams (channel and priority) with messages for it."""
    in_flight: int
    """Messages that its consumers hold, or that wait for their redelivery."""
    counters: dict[str, int]
    """Counters since its creation: taken, again (redelivered), handled, nacked, dead, dropped."""
    consumers: dict[str, int] = field(default_factory=dict)
    """When each consumer was last active, in milliseconds since 1970."""

    @property
    def name(self) -> str:
        """The name of the group."""
        return self.group.name

    def to_json(self) -> dict[str, Any]:
        """As plain JSON."""
        return {**self.group.to_json(), **JSONFields.to_json(self), **self.counters}


_COUNT_FIELDS = (
    *("critical", "normal", "low", "bytes", "max_entries", "max_bytes"),
    *("published", "handled"),
)
FIGURES = ("taken", "again", "handled", "nacked", "dead", "dropped")


def list_channels(
    shard: int, name: str = "", *, offset: int = 0, limit: int = 500
) -> Call[list[ChannelView]]:
    """List a page of channels, the last used ones first; or only the channel `name`."""

    def read(reply: Any) -> list[ChannelView]:
        return [_read_channel(shard, row) for row in reply]

    return Call("bus/list_channels", shard, (name, offset, limit), read)


def _read_channel(shard: int, reply: Any) -> ChannelView:
    name, used, *numbers, groups = reply
    groups_by_state = {
        groups[at].decode(errors="replace"): groups[at + 1] for at in range(0, len(groups), 2)
    }
    counts = dict(zip(_COUNT_FIELDS, map(count_or_zero, numbers), strict=True))
    return ChannelView(
        name=name.decode(errors="replace"),
        shard=shard,
        used_ms=round(float(used)),
        groups=tuple(sorted(group for group, how in groups_by_state.items() if how == b"+")),
        leaving=tuple(sorted(group for group, how in groups_by_state.items() if how != b"+")),
        **counts,
    )


def get_groups(
    shard: int, name: str = "", *, cursor: str = "0", limit: int = 500
) -> Call[tuple[str, list[GroupView]]]:
    """List groups, with the cursor of the next page ("0" at the end); or only the group `name`."""
    return Call("bus/get_groups", shard, (name, cursor, limit), _read_groups)


def _read_groups(reply: Any) -> tuple[str, list[GroupView]]:
    views = [_read_group_view(reply) for reply in reply[1]]
    return reply[0].decode(errors="replace"), [view for view in views if view is not None]


def _read_group_view(reply: Any) -> GroupView | None:
    name, text, places, held, figures, consumers = reply
    group = read_group(name.decode(errors="replace"), text)
    if group is None:
        return None
    values = dict(zip(figures[::2], figures[1::2], strict=True))
    seen = {
        consumers[at].decode(errors="replace"): round(float(consumers[at + 1]))
        for at in range(0, len(consumers), 2)
    }
    counts = {figure: count_or_zero(values.get(figure.encode())) for figure in FIGURES}
    return GroupView(group, places, held, counts, seen)


def merge_groups(views: Iterable[GroupView]) -> list[GroupView]:
    """Combine the states of groups from several shards. Sorted by name."""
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
            {figure: known.counters[figure] + view.counters[figure] for figure in FIGURES},
            consumers,
        )
    return [merged[name] for name in sorted(merged)]
