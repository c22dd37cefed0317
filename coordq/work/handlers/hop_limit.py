"""Counts the messages that cause each other, so that an endless exchange ends."""

from __future__ import annotations

from typing import Any, Final

from coordq.errors import CoordqError

MAX_HOPS: Final = 100
MAX_HOPS_RANGE: Final = (1, 1_000_000)
VIA_MAX: Final = 200
"""The maximum length of `Message.via`, as of other texts in an envelope."""


def channels_passed(message: Any) -> list[str]:
    """Returns the last channels on the way of a message, each once; its own comes last."""
    earlier = [channel for channel in message.via.split() if channel != message.channel]
    return [*earlier, message.channel]


def next_hop(message: Any, to: str, max_hops: int = MAX_HOPS) -> dict[str, Any]:
    """Fields of the envelope for what a listener sends. Raises CoordqError (hop-limit-exceeded).

    Args:
        message: The one that the listener handles.
    """
    channels = channels_passed(message)
    if message.hops >= max_hops:
        raise CoordqError(
            f"The limit of {max_hops} hops is reached: {' -> '.join(channels)} -> {to}. Let a "
            "listener end the exchange, or pass a larger max_hops=.",
            code="hop-limit-exceeded",
        )
    while len(via := " ".join(channels)) > VIA_MAX:
        del channels[0]
    return {"hops": message.hops + 1, "via": via}
