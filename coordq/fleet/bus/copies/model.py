"""The copy of a message, and how it is decoded. See lua/bus/lib/message_copies.lua."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.untrusted_data import none_if_damaged
from coordq.engine.call import as_text
from coordq.fleet.bus.channel import BROADCAST, PRIORITIES
from coordq.fleet.bus.model import PACKED, Message, dump, is_addressed_to, read_message

PREVIEW_BYTES: Final = 2048
ANSWERS: Final = ("reply", "reply-error")
"""The kinds of an answer's copy."""


@dataclass(frozen=True, slots=True)
class MessageCopy:
    """A copy of a message as it was sent. Use `client.bus.delivery` for its delivery state."""

    message: Message
    truncated: bool
    """Whether the body had more than 2 KiB. Then `message.body` is the start of its JSON text."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields of the message, and `truncated`, as plain JSON."""
        return self.message.to_json() | {"truncated": self.truncated}


@none_if_damaged
def read_copy(fields: Sequence[bytes], agent: str) -> MessageCopy | None:
    """Decodes a stored copy of a message.

    Returns None if the copy is damaged, or if `agent` is neither its sender nor a recipient.
    """
    place, extent = as_text(fields[0]).split()
    channel = place[1:]
    header, _, body = fields[1].partition(b"\n")
    if channel not in {BROADCAST, f"@{agent}"} and agent.encode() not in header:
        return None  # Most entries concern other agents, so avoid parsing them.
    truncated = extent == "part"
    body = _preview(body) if truncated else body
    message = read_message(channel, PRIORITIES[place[0]], header, body)
    # An answer has the channel of its question, but goes only to the one who has asked.
    is_broadcast_answer = channel == BROADCAST and message.kind in ANSWERS
    is_recipient = is_addressed_to(message, agent) and not is_broadcast_answer
    is_involved = message.sender == agent or is_recipient
    return MessageCopy(message, truncated) if is_involved else None


def _preview(start: bytes) -> bytes:
    """Converts the first bytes of a message body to a JSON string, decompressing if needed."""
    if start.startswith(PACKED):
        start = zlib.decompressobj().decompress(start.removeprefix(PACKED), PREVIEW_BYTES)
    return dump(start.decode(errors="ignore"))
