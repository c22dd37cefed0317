"""Reserves a group for a single consumer, which causal order requires."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from coordq.engine.call import Call

LEASE_S: Final = 30.0
"""How long the reservation of a crashed consumer lasts."""
CHANNELS_MAX: Final = 64
"""Channels in one call."""
NOTHING, UNREAD, LATER = 0, 1, 2
"""What a channel still has for the group, see lua/bus/acquire_exclusive_consumer.lua."""


class ExclusiveConsumerReply(NamedTuple):
    """The result of a reservation."""

    owner: str
    """The consumer that has the group already; "" if the reservation succeeded."""
    remaining: dict[str, int]
    """For each channel: NOTHING, UNREAD (new messages) or LATER (redeliveries)."""


def acquire_exclusive_consumer(
    shard: int, group: str, consumer: str, *, lease_s: float = LEASE_S, channels: Sequence[str] = ()
) -> Call[ExclusiveConsumerReply]:
    """Reserve a group for another `lease_s` seconds, or end the reservation with 0.

    channels: up to 64 channels to ask about.
    """

    def read(reply: Any) -> ExclusiveConsumerReply:
        other, *coming = reply
        return ExclusiveConsumerReply(
            other.decode(errors="replace"), dict(zip(channels, coming, strict=False))
        )

    return Call(
        "bus/acquire_exclusive_consumer",
        shard,
        (group, consumer, round(lease_s * 1000), *channels),
        read,
    )
