"""Calls that publish messages, many at once, and that reply to requests.

Each requester has a Redis stream that receives its replies.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.call import Argument, Call, NamedArguments, named_call, paged
from coordq.engine.codes import REPLY_FIELD
from coordq.errors import invalid_message
from coordq.fleet.bus import model as bodies
from coordq.fleet.bus.model import Message, OutgoingMessage

BATCH_MAX: Final = 250
BATCH_BYTES: Final = 1024 * 1024
JOINED_MAX: Final = 1024
"""Up to this size a message is stored in one field; a dead letter needs a copy of its parts."""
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
    """Publish messages of one shard, in order.

    mode: for full channels. "wait" and "reject" store the first messages that fit; "wait" also
    subscribes to a notification when there is room. "shed" drops unread low-priority messages.
    nonce: new for every call, and the same if a call is repeated. A nonce with the prefix ONCE
    identifies the messages: a later call with the same nonce has no effect.
    """
    args: list[Argument] = [nonce, mode]
    run_lengths: list[int] = []
    for stream, messages_of_stream in groupby(messages, attrgetter("channel", "lane")):
        run = list(messages_of_stream)
        run_lengths.append(len(run))
        args += (*stream, len(run))
        for _, _, _, header, body, expires_ms in run:
            is_joined = not expires_ms and len(header) + len(body) <= JOINED_MAX
            args += (b"", header + b"\n" + body, b"") if is_joined else (expires_ms, header, body)

    def read(reply: Any) -> list[PublishReply]:
        numbers = [int(word) for word in b" ".join(reply[1]).split()]
        replies: list[PublishReply] = []
        for at, length in enumerate(run_lengths):
            receivers = numbers[2 * at]
            taken = numbers[2 * at + 1]
            run = messages[len(replies) : len(replies) + length]
            if receivers == UNKNOWN:
                replies += [PublishReply(message.id, 0, unknown=True) for message in run]
                continue
            replies += [PublishReply(message.id, receivers) for message in run[:taken]]
            replies += [PublishReply(message.id, 0, full=True) for message in run[taken:]]
        return replies

    return paged("bus/publish", shard, args, read)


def find_channel_cycle(source: str, target: str) -> Call[bool]:
    """Record that a listener of `source` waits for room in `target`. True if that is a cycle."""
    return Call("bus/find_channel_cycle", 0, (source, target), bool)


def expire_nonces(shard: int, owners: Sequence[str]) -> Call[int]:
    """Let the nonces of up to 500 handled messages expire in five minutes."""
    return Call("bus/expire_nonces", shard, tuple(owners), int)


class Reply(NamedTuple):
    """A reply, or a part of one."""

    request_id: str
    """The id of the request."""
    number: int
    """From 1, counted for each request."""
    kind: str
    """part, last or error. Nothing follows after the last two."""
    sender: str
    body: Any
    group: str = ""
    """The consumer group that answers."""
    delivery: str = ""
    """The same for all parts of one attempt to answer; "" for `Session.reply`."""
    question: str = ""
    """Tells the questions of one requester apart, also those with the same id."""


def reply_address(shard: int, requester: str, question: str = "") -> str:
    """The value of `Message.reply_to`."""
    return f"{shard}:{requester}:{question}" if question else f"{shard}:{requester}"


def reply(
    message: Message,
    body: Any,
    *,
    number: int = 1,
    kind: str = "last",
    sender: str,
    nonce: str,
    group: str = "",
) -> Call[int]:
    """Reply to a request.

    number: from 1, counted for each request. kind: "part" if more will follow; "error" for a body
    {"code", "message"}. nonce: the same for all parts of an answer, and new for each delivery.
    Raises PayloadTooLarge, and InvalidInput (invalid-message) if it was not a request.
    """
    shard, _, requester = message.reply_to.partition(":")
    if not requester or not shard.isdecimal():
        raise invalid_message(
            f"Message {message.id} is not a request: nobody waits for a reply to it."
        )
    requester, _, question = requester.partition(":")
    session_id = message.channel[1:] if message.turn else ""
    args: NamedArguments = {
        "nonce": nonce,
        "asker": requester,
        "request": message.id,
        "number": number,
        "how": kind,
        "sender": sender,
        "body": bodies.dump(body),
        "group": group,
        "question": question,
        "session": session_id,
    }
    return named_call("bus/reply", int(shard), args, int)


def read_reply(fields: list[bytes]) -> Reply | None:
    """Decode an entry of the stream; None if coordq did not write it."""
    values = dict(zip(fields[::2], fields[1::2], strict=True))
    try:
        return Reply(
            values[REPLY_FIELD.REQUEST.encode()].decode(),
            int(values[REPLY_FIELD.NUMBER.encode()]),
            values[REPLY_FIELD.KIND.encode()].decode(),
            values[REPLY_FIELD.SENDER.encode()].decode(),
            bodies.load(values[REPLY_FIELD.BODY.encode()]),
            values.get(REPLY_FIELD.GROUP.encode(), b"").decode(),
            values.get(REPLY_FIELD.DELIVERY.encode(), b"").decode(),
            values.get(REPLY_FIELD.QUESTION.encode(), b"").decode(),
        )
    except READ_ERRORS:
        return None
