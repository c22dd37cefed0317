"""Publishes messages: many in one call, to any channels of one shard."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from coordq.bus.message import OutgoingMessage
from coordq.engine.call import Argument, Call

BATCH_MAX: Final = 500
BATCH_BYTES: Final = 1024 * 1024
MODES: Final = ("wait", "reject", "shed")
LOOP: Final = "loop"
"""The mode "wait" with a reserve, for a listener that publishes to where its message came from."""
UNKNOWN: Final = -1
ONCE: Final = "!"
"""Prefix of a nonce that Redis remembers for five minutes, for messages with `once=True`."""


class PublishReply(NamedTuple):
    """The result for one message."""

    id: str
    receivers: int
    """Groups that will receive it. If there is none, the message was not stored."""
    full: bool = False
    """The channel was full and the message not stored. With mode "shed" it was dropped."""
    unknown: bool = False
    """The message was for an agent that does not exist."""


def publish(
    shard: int, messages: Sequence[OutgoingMessage], *, mode: str = "wait", nonce: str
) -> Call[list[PublishReply]]:
    """Publish up to 500 messages of one shard, in order.

    mode: for full channels. "wait" and "reject" store the first messages that fit; "wait" also
    subscribes to a notification when there is room. "shed" drops unread low-priority messages.
    nonce: new for every call, and the same if a call is repeated. A nonce with the prefix ONCE
    identifies the messages: a later call with the same nonce has no effect.
    """
    args: list[Argument] = [nonce, mode]
    run_lengths: list[int] = []
    stream, amount_at = ("", ""), 0
    for message in messages:
        if (message.channel, message.lane) != stream:
            stream = message.channel, message.lane
            amount_at = len(args) + 2
            args += (message.channel, message.lane, 0)
            run_lengths.append(0)
        run_lengths[-1] += 1
        args[amount_at] = run_lengths[-1]
        args += (message.expires_ms, message.header, message.body)

    def read(reply: Any) -> list[PublishReply]:
        numbers = [int(word) for word in reply.split()]
        replies: list[PublishReply] = []
        for at, length in enumerate(run_lengths):
            receivers, taken = numbers[2 * at], numbers[2 * at + 1]
            run = messages[len(replies) : len(replies) + length]
            if receivers == UNKNOWN:
                replies += [PublishReply(message.id, 0, unknown=True) for message in run]
                continue
            replies += [PublishReply(message.id, receivers) for message in run[:taken]]
            replies += [PublishReply(message.id, 0, full=True) for message in run[taken:]]
        return replies

    return Call("bus/publish", shard, tuple(args), read)


def find_channel_cycle(source: str, target: str) -> Call[bool]:
    """Record that a listener of `source` waits for room in `target`. True if that is a cycle."""
    return Call("bus/find_channel_cycle", 0, (source, target), bool)


def expire_nonces(shard: int, owners: Sequence[str]) -> Call[int]:
    """Let the nonces of up to 500 handled messages expire in five minutes."""
    return Call("bus/expire_nonces", shard, tuple(owners), int)
