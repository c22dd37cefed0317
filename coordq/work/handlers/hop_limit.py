"""Limits chains of messages that trigger each other, to stop endless exchanges.

Three fields in a message's envelope track the chain that led to the message:

- `hops` is the length of the chain.
- `via` lists the channels that the chain has recently passed through.
- `repliers` lists who sent the latest consecutive replies on one topic, as `<agent>/<group>`.
"""

from __future__ import annotations

from typing import Any, Final

from coordq.base.number_validation import whole
from coordq.engine.codes import CHANNEL
from coordq.errors import CoordqError
from coordq.work.tasks.options.spec import MessageChain

MAX_HOPS: Final = 100
MAX_HOPS_RANGE: Final = (1, 1_000_000)
MAX_REPLIES: Final = 5
"""The maximum number of consecutive replies between agents on one topic.

It is low because every agent gets every reply, so the messages multiply with each hop.
"""
VIA_MAX: Final = 200
"""The maximum length of `Message.via`, the same as for other strings in an envelope."""


def channels_passed(message: Any) -> list[str]:
    """Returns the channels of the recent messages that led to `message`, then its own channel.

    Each channel is listed only once.
    """
    earlier = [channel for channel in message.via.split() if channel != message.channel]
    return [*earlier, message.channel]


def pop_max_hops(options: dict[str, Any]) -> int | None:
    """Removes `max_hops` from the options of a message, and returns it. Raises InvalidOption."""
    max_hops = options.pop("max_hops", None)
    return None if max_hops is None else whole("max_hops", max_hops, *MAX_HOPS_RANGE)


def next_hop(chain: MessageChain, to: str, max_hops: int | None = None) -> dict[str, Any]:
    """Returns the envelope fields that count the hops of a message that a handler sends.

    Args:
        chain: The messages that led to the sending handler.
        to: The channel of the new message.
        max_hops: Replaces both MAX_HOPS and MAX_REPLIES.

    Raises:
        CoordqError: A limit is reached (`hop-limit-exceeded`).
    """
    channels = channels_passed(chain)
    limit = max_hops or MAX_HOPS
    if chain.hops >= limit:
        raise CoordqError(
            f"The limit of {limit} hops is reached: {' -> '.join(channels)} -> {to}. Let a "
            "listener end the exchange, or pass a larger max_hops=.",
            code="hop-limit-exceeded",
        )
    while len(via := " ".join(channels)) > VIA_MAX:
        del channels[0]
    fields = {"hops": chain.hops + 1, "via": via}
    if to == chain.channel and not to.startswith(CHANNEL.MAILBOX):
        repliers = chain.repliers.split()
        if max_hops is None:
            _check_replies(repliers, to)
        fields["repliers"] = " ".join(repliers[-MAX_REPLIES:])
    return fields


def _check_replies(repliers: list[str], topic: str) -> None:
    agents = sorted({replier.partition("/")[0] for replier in repliers})
    groups = {replier.partition("/")[2] for replier in repliers}
    # Do not apply MAX_REPLIES if all replies come from one agent or one consumer group. The limit
    # exists because replies multiply when several agents each answer their own copy of a message.
    feeds_itself = len(agents) == 1 or len(groups) == 1
    if len(repliers) > MAX_REPLIES and not feeds_itself:
        raise CoordqError(
            f"The agents {', '.join(agents)} keep replying to each other on the topic {topic!r}, "
            f"which is stopped after {MAX_REPLIES} replies in a row. Use a session for a "
            "conversation, or pass a larger max_hops= with each reply.",
            code="hop-limit-exceeded",
        )
