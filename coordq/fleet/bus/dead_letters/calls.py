"""Dead letters of the bus: messages that are not delivered any more unless they are requeued."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import READ_ERRORS, count_or_zero
from coordq.engine.call import Call, as_text, paged, sum_of_pages
from coordq.engine.codes import DEAD_FIELD
from coordq.errors import InvalidOption
from coordq.fleet.bus.channel import PRIORITIES
from coordq.fleet.bus.model import Message, read_message

PAGE_MAX: Final = 500
_ID: Final = re.compile(r"(?P<shard>[0-9]{1,4})/(?P<entry>[0-9]{1,19}-[0-9]{1,19})\Z")


@dataclass(frozen=True, slots=True)
class DeadMessage(JSONFields):
    """A message that became a dead letter."""

    JSON_HIDDEN: ClassVar = ("header", "body")
    JSON_PROPERTIES: ClassVar = ("at_ms",)

    id: str
    """The dead letter's ID, `<shard>/<entry>`, which differs from the message ID."""
    group: str
    """The group that failed to handle the message, or "" if a full channel dropped it."""
    channel: str
    priority: str
    reason: str
    """One of "too many deliveries", "expired", "shed" and "rejected", or the consumer's reason."""
    deliveries: int
    header: bytes
    body: bytes
    traceback: str = ""
    """The traceback of the listener's last exception (up to 8 KiB), or "" if there was none."""

    @property
    def at_ms(self) -> int:
        """When the message became a dead letter, in milliseconds since 1970 by Redis's clock."""
        _, _, entry_id = self.id.partition("/")
        stored_ms, _, _ = entry_id.partition("-")
        return int(stored_ms)

    def message(self) -> Message:
        """Decodes the message. Raises ValueError if it is malformed."""
        return read_message(
            self.channel, self.priority, self.header, self.body, attempt=max(1, self.deliveries)
        )

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON. A body that cannot be decoded is shown as text."""
        try:
            message: Any = self.message().to_json()
        except READ_ERRORS:
            message = {"body": as_text(self.body)}
        return {**message, "message": message.get("id", ""), **JSONFields.to_json(self)}


def list_dead_letters(
    shard: int, before: str = "+", *, limit: int = 100
) -> Call[list[DeadMessage]]:
    """Lists dead letters of a shard, newest first.

    Args:
        before: The entry id at which to start.
    """

    def read(reply: Any) -> list[DeadMessage]:
        return [read_dead_message(shard, as_text(entry), fields) for entry, fields in reply[1]]

    return paged("bus/list_dead_letters", shard, (before, limit), read, raw=True)


def read_dead_message(shard: int, entry: str, fields: list[bytes]) -> DeadMessage:
    """Parses an entry of the stream of dead letters."""
    raw = dict(zip(as_text(fields[::2]), fields[1::2], strict=True))

    def text(name: str) -> str:
        return str(as_text(raw.get(name, "")))

    return DeadMessage(
        id=f"{shard}/{entry}",
        group=text(DEAD_FIELD.GROUP),
        channel=text(DEAD_FIELD.CHANNEL),
        priority=PRIORITIES.get(text(DEAD_FIELD.LANE), "normal"),
        reason=text(DEAD_FIELD.REASON),
        deliveries=count_or_zero(text(DEAD_FIELD.DELIVERIES)),
        header=raw.get(DEAD_FIELD.HEADER, b""),
        body=raw.get(DEAD_FIELD.BODY, b""),
        traceback=text(DEAD_FIELD.TRACEBACK),
    )


def by_shard(ids: Sequence[str], shards: int) -> dict[int, list[str]]:
    """Converts dead letter IDs to stream entry IDs, grouped by shard. Raises InvalidOption."""
    entries: dict[int, list[str]] = {}
    for message_id in ids:
        match = _ID.match(message_id) if isinstance(message_id, str) else None
        if match is None or int(match["shard"]) >= shards:
            raise InvalidOption(
                f"{message_id!r:.80} is not the id of a dead letter, such as 0/1763740000000-0: "
                "`coordq bus dead-letter list` shows them."
            )
        entries.setdefault(int(match["shard"]), []).append(match["entry"])
    return entries


def requeue_dead_letters(shard: int, entries: Sequence[str]) -> Call[int]:
    """Delivers up to 500 dead letters again, each to its group. Returns how many were requeued.

    A dead letter is skipped if it or its group no longer exists.
    """
    return paged("bus/requeue_dead_letters", shard, entries, sum_of_pages)


def purge_dead_letters(shard: int, entries: Sequence[str]) -> Call[int]:
    """Deletes up to 500 dead letters. Returns how many were deleted."""
    return Call("bus/purge_dead_letters", shard, tuple(entries), int)
