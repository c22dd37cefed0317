"""Replies to requests. Each requester has a Redis stream that receives its replies."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from coordq.bus import body as bodies
from coordq.bus.message import Message
from coordq.engine.call import Call
from coordq.errors import InvalidInput
from coordq.stored_data import READ_ERRORS

KINDS: Final = ("part", "last", "error")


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
        raise InvalidInput(
            f"Message {message.id} is not a request: nobody waits for a reply to it.",
            code="invalid-message",
        )
    requester, _, question = requester.partition(":")
    args = (nonce, requester, message.id, number, kind, sender, bodies.dump(body), group, question)
    session_id = message.channel[1:] if message.turn else ""
    return Call("bus/reply", int(shard), (*args, session_id), int)


def read_reply(fields: list[bytes]) -> Reply | None:
    """Decode an entry of the stream; None if coordq did not write it."""
    values = dict(zip(fields[::2], fields[1::2], strict=True))
    try:
        return Reply(
            values[b"a"].decode(),
            int(values[b"n"]),
            values[b"w"].decode(),
            values[b"f"].decode(),
            bodies.load(values[b"b"]),
            *(values.get(field, b"").decode() for field in (b"g", b"d", b"q")),
        )
    except READ_ERRORS:
        return None
