"""Calls that publish messages, many at once, and that reply to requests.

Each requester has a Redis stream that receives its replies.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

from coordq.base.untrusted_data import none_if_damaged
from coordq.engine.call import Argument, Call, NamedArguments, as_text, named_call, paged
from coordq.engine.codes import REPLY_FIELD
from coordq.errors import invalid_message
from coordq.fleet.bus import model as bodies
from coordq.fleet.bus.model import Message, OutgoingMessage
from coordq.work.tasks.origin import Origin

BATCH_MAX: Final = 250
BATCH_BYTES: Final = 1024 * 1024
JOINED_MAX: Final = 1024
"""A message up to this many bytes stores its header and body in one stream field.

Larger messages use two fields. If a message becomes a dead letter, a combined field has to be
split, and that would copy a large body.
"""
MODES: Final = ("wait", "reject", "shed")
LOOP: Final = "loop"
"""A publish mode like "wait" that may fill a channel to twice its capacity.

Listeners that publish to each other's full channels would wait for each other forever. The extra
room breaks that deadlock.
"""
UNKNOWN: Final = -1
"""The receiver count that the script returns when the target agent does not exist."""
ONCE: Final = "!"
"""Prefix of a nonce that Redis remembers for five minutes, for messages with `once=True`."""


class PublishReply(NamedTuple):
    """The result of publishing one message."""

    id: str
    receivers: int
    """The number of groups that will receive the message. If 0, the message was not stored."""
    full: bool = False
    """Whether the message was not stored because the channel was full.

    In the publish mode "shed", this means that the message was dropped.
    """
    unknown: bool = False
    """The message was for an agent that does not exist."""


def publish(
    shard: int, messages: Sequence[OutgoingMessage], *, mode: str = "wait", nonce: str
) -> Call[list[PublishReply]]:
    """Publishes messages of one shard, in order.

    Args:
        mode: What to do when a channel is full. "reject" stores only the leading messages that fit.
            "wait" does the same, and also asks to be notified when there is room. "shed" makes room
            by dropping unread low-priority messages.
        nonce: A unique ID for this call, which lets Redis recognize a retry. If the nonce starts
            with the prefix `ONCE`, Redis ignores any call with the same nonce for five minutes.
    """
    args: list[Argument] = [nonce, mode]
    run_lengths: list[int] = []
    # Group consecutive messages with the same channel, priority and recipients into batches, as the
    # script expects.
    runs = groupby(messages, attrgetter("channel", "lane", "audience"))
    for (channel, lane, _), messages_of_stream in runs:
        run = list(messages_of_stream)
        run_lengths.append(len(run))
        args += (channel, lane, len(run))
        for _id, _channel, _lane, header, body, expires_ms, _audience in run:
            if expires_ms or len(header) + len(body) > JOINED_MAX:
                args += (expires_ms, header, body)
            else:
                args += (b"", header + b"\n" + body, b"")

    def read(reply: Any) -> list[PublishReply]:
        _, pages = reply
        # Each batch has two numbers: its receiver count, and how many messages were accepted.
        numbers = [int(word) for word in b" ".join(pages).split()]
        replies: list[PublishReply] = []
        for index, length in enumerate(run_lengths):
            receivers = numbers[2 * index]
            taken = numbers[2 * index + 1]
            run = messages[len(replies) : len(replies) + length]
            if receivers == UNKNOWN:
                replies += [PublishReply(message.id, 0, unknown=True) for message in run]
                continue
            replies += [PublishReply(message.id, receivers) for message in run[:taken]]
            replies += [PublishReply(message.id, 0, full=True) for message in run[taken:]]
        return replies

    return paged("bus/publish", shard, args, read, raw=True)


def find_channel_cycle(source: str, target: str) -> Call[bool]:
    """Records that a listener of the channel `source` waits for room in the channel `target`.

    Returns True if this is a deadlock, because `target`'s listeners also wait for room in `source`,
    directly or indirectly.
    """
    return Call("bus/find_channel_cycle", 0, (source, target), bool)


def expire_nonces(shard: int, owners: Sequence[str]) -> Call[int]:
    """Makes the deduplication records of finished listeners expire in five minutes.

    These records keep a listener from publishing duplicates when its message is redelivered.
    `owners` identifies up to 500 of them; see `MessageClaim.nonce_owner`.
    """
    return Call("bus/expire_nonces", shard, tuple(owners), int)


class Reply(NamedTuple):
    """A reply, or a part of one."""

    request_id: str
    """The id of the request."""
    number: int
    """The position of this part within the answer, starting at 1."""
    kind: str
    """One of "part", "last" or "error". Only "part" is followed by further replies."""
    sender: str
    body: Any
    group: str = ""
    """The consumer group that answers."""
    delivery: str = ""
    """An ID shared by all parts of one attempt to answer. Empty for `Session.reply`."""
    question: str = ""
    """A token that identifies the request being answered.

    The message ID is not enough, because several requests can have the same ID.
    """


def reply_address(shard: int, requester: str, question: str = "") -> str:
    """Returns the value of `Message.reply_to`."""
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
    """Replies to a request.

    Raises PayloadTooLarge, and InvalidInput (invalid-message) if the message is not a request.

    Args:
        number: The position of this part within the answer, starting at 1.
        kind: "part" if more will follow; "error" for a body {"code", "message"}.
        nonce: An ID shared by all parts of one answer. If the request is redelivered, its next
            answer needs a new ID.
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
        "logged": _reply_for_log(message, kind, sender) if message.job_id else "",
        "channel": message.channel,
        "tenant": message.tenant,
    }
    return named_call("bus/reply", int(shard), args, int)


def _reply_for_log(request: Message, kind: str, sender: str) -> bytes:
    """Returns the place and the envelope with which a reply appears in the stream of its job."""
    encoded = bodies.encode_message(
        request.channel,
        None,
        sender=sender[: bodies.TEXT_MAX],
        kind="reply" if kind == "last" else f"reply-{kind}",
        correlation_id=request.id,
        tenant=request.tenant,
        origin=Origin(tenant=request.tenant, job=request.job_id),
    )
    return f"{encoded.lane}{encoded.channel} ".encode() + encoded.header


def read_replies(streams: Any) -> dict[str, Reply | None]:
    """Decodes an XREAD of one reply stream, by entry ID. A malformed entry becomes None."""
    entries = streams[0][1] if streams else []
    return {entry_id.decode(): read_reply(fields) for entry_id, fields in entries}


@none_if_damaged
def read_reply(fields: list[bytes]) -> Reply:
    """Decodes an entry of a reply stream. Returns None if the entry is malformed."""
    raw = dict(zip(as_text(fields[::2]), fields[1::2], strict=True))
    body = bodies.load(raw.pop(REPLY_FIELD.BODY))
    texts = {name: as_text(value) for name, value in raw.items()}
    return Reply(
        request_id=texts[REPLY_FIELD.REQUEST],
        number=int(texts[REPLY_FIELD.NUMBER]),
        kind=texts[REPLY_FIELD.KIND],
        sender=texts[REPLY_FIELD.SENDER],
        body=body,
        group=texts.get(REPLY_FIELD.GROUP, ""),
        delivery=texts.get(REPLY_FIELD.DELIVERY, ""),
        question=texts.get(REPLY_FIELD.QUESTION, ""),
    )
