"""The capacity of channels: how many unacknowledged messages they may hold."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from coordq.bus.channel import check_channel
from coordq.engine.call import Call
from coordq.number_validation import whole
from coordq.topics import check_pattern

ENTRIES_MAX: Final = 100_000_000
BYTES_MAX: Final = 2**40


class ChannelCapacity(NamedTuple):
    """The capacity of a channel, or of all channels that match a pattern."""

    channel: str
    max_entries: int
    max_bytes: int

    def to_json(self) -> dict[str, Any]:
        """As plain JSON."""
        return self._asdict()


def set_channel_capacity(shard: int, channel: str, *, entries: int, max_bytes: int) -> Call[int]:
    """Set the capacity of a channel, or of all channels that match a pattern, on one shard.

    entries: 0 restores the default. The exact name has precedence over the longest pattern; `**`
    matches all other channels. Every shard needs all capacities.
    Raises InvalidInput (invalid-topic), InvalidOption.
    """
    if "*" in channel and channel != "*":
        check_pattern(channel)
    else:
        check_channel(channel)
    whole("max_entries", entries, most=ENTRIES_MAX)
    whole("max_bytes", max_bytes, most=BYTES_MAX)
    return Call("bus/set_channel_capacity", shard, (channel, entries, max_bytes), int)


def get_channel_capacities(shard: int) -> Call[list[ChannelCapacity]]:
    """All capacities that were set, sorted by name. They are the same on every shard."""
    return Call("bus/get_channel_capacities", shard, (), _read_capacities)


def _read_capacities(reply: Any) -> list[ChannelCapacity]:
    found = []
    for name, value in sorted(zip(reply[::2], reply[1::2], strict=True)):
        entries, _, size = value.partition(b" ")
        if entries.isdigit() and size.isdigit():  # otherwise coordq did not write it
            found.append(ChannelCapacity(name.decode(errors="replace"), int(entries), int(size)))
    return found
