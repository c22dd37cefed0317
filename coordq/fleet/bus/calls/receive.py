"""Calls that acknowledge a consumer's finished messages and receive more, in one round trip.

An *entry* is one element of a Redis stream. Its *place* identifies that stream by priority and
channel. To *settle* an entry is to report its outcome to Redis, such as an ack or a nack.

The header of lua/bus/ack_and_receive.lua describes the arguments and the reply. Both are flat
lists, because this is the hot path of the bus.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple

from coordq.base.untrusted_data import count_or_zero
from coordq.engine.call import Argument, Call, NamedArguments, as_text, paged
from coordq.engine.codes import BUS, CHANNEL, LANE, RECEIVE_MODE, SETTLEMENT, SUSPICION
from coordq.fleet.bus.channel import PRIORITIES
from coordq.fleet.bus.model import Message, read_message

BATCH_MAX: Final = 500
_ID_IN_HEADER: Final = slice(6, 28)
"""The position of the message ID in a header, which begins with `{"i":"<id>"`."""
EVENTS: Final = LANE.EVENTS
"""The first letter of `ReceivedEntry.place` for coordq's own events, such as a task's end."""
SUSPECT: Final = SUSPICION.SUSPECT
"""Marks a message that is suspected of crashing the processes that received it.

The message takes turns with other suspects, to find out whether it causes the crashes.
"""
CRASHED: Final = SUSPICION.CRASHED_ALONE
"""Marks a message that was running in isolation when its process crashed."""
TRACEBACK_SEPARATOR: Final = "\x1f"
"""Separates the reason from an optional traceback in `Settlement.reason`."""

ListenerLimits = dict[str, dict[str, int]]
"""How many messages each listener can accept, by group and then by listener fingerprint."""


class ReceivedEntry(NamedTuple):
    """A stream entry that a consumer has received, with the details needed to ack or nack it."""

    group: str
    place: str
    """Identifies the entry's stream: a priority letter followed by the channel name.

    For example, `norders.created` is `orders.created` at normal priority. For coordq's own events,
    the letter is `e`.
    """
    entry_id: str
    """The ID of the entry in the Redis stream."""
    size: int
    """The size of the header and body in bytes."""
    attempt: int
    """The number of this delivery to the group, starting at 1."""
    header: bytes
    body: bytes
    expires_ms: int = 0
    channel: str = ""
    """The original channel of a requeued dead letter. Empty for all other messages."""
    suspicion: str = ""
    """SUSPECT or CRASHED if the message may have crashed a worker, and otherwise ""."""
    tried: tuple[str, ...] = ()
    """The fingerprints of the listeners that could not parse the message.

    This is only set for workers. See `listeners/listener_groups.py` for fingerprints.
    """
    counted: bool = True
    """Whether Redis has already counted this delivery towards `max_deliveries`.

    It can be False for a prefetched message. `start_deliveries` then counts the delivery.
    """
    crashes: int = 0
    """How many crashes the message may have caused. This is only set for workers."""
    task_id: str = ""
    """The task that a durable listener has started for the message, if any."""

    def message(self) -> Message:
        """Decodes the message. Raises ValueError if the entry is malformed."""
        channel_name, priority, is_session = _parse_place(self.place)
        turn = int(self.entry_id.partition("-")[0]) if is_session else 0
        channel = self.channel or channel_name
        return read_message(
            channel,
            priority,
            self.header,
            self.body,
            attempt=self.attempt,
            expires_ms=self.expires_ms,
            turn=turn,
        )


@lru_cache(maxsize=1024)
def _parse_place(place: str) -> tuple[str, str, bool]:
    """Parses a `ReceivedEntry.place` into (channel, priority, whether the channel is a session)."""
    lane = place[0]
    channel = place[1:]
    return channel, PRIORITIES.get(lane, "normal"), channel.startswith(CHANNEL.SESSION)


@dataclass(frozen=True, slots=True)
class Settlement:
    """One action, such as an ack or a nack, for a group's messages from one stream."""

    action: str
    """A `SETTLEMENT` constant, such as ACK. Only workers use DEFER, RUN_ALONE and RUN_SHARED."""
    group: str
    place: str
    entries: tuple[tuple[str, int], ...]
    """Up to 500 (entry ID, number) pairs.

    For an ack, the number is the entry's size in bytes. For other actions, it is the attempt
    number.

    For a session turn, the ID is `<entry ID> <message ID>`. The entry ID alone would be ambiguous:
    if Redis loses a turn in a failover, the next turn gets the same entry ID.
    """
    delay_ms: int = 0
    """For NACK: time until the redelivery."""
    reason: str = ""
    """The reason to record if the message becomes a dead letter.

    The DEFER action, which hands a message back for a specific listener, reuses this field. The
    value is then `<target listener> <listeners already tried>`, where each listener is identified
    by its fingerprint (see `listeners/listener_groups.py`).
    """


@dataclass(frozen=True, slots=True)
class ReceiveResult:
    """The result of one `ack_and_receive` call."""

    entries: tuple[ReceivedEntry, ...]
    next_due_ms: int | None
    """Time until the next redelivery; None if there is none."""
    more: bool
    """Whether there may be more messages now."""
    missing_groups: tuple[str, ...]
    """The requested groups that do not exist."""


def ack_and_receive(
    shard: int,
    consumer: str,
    groups: Sequence[str],
    *,
    limit: int,
    nonce: str,
    settlements: Sequence[Settlement] = (),
    is_first_call: bool = False,
    listener_limits: ListenerLimits | None = None,
    interrupt_wait: bool = False,
    prefetch: bool = False,
    hold_ms: int = 0,
) -> Call[ReceiveResult]:
    """Sends acks and nacks, and receives up to `limit` (0 to 500) new messages for `groups`.

    Args:
        consumer: The name of the consumer, which stays the same after a restart.
        is_first_call: Whether this is the consumer's first call. If so, messages still held by an
            earlier process with that name are redelivered immediately.
        prefetch: Whether the messages go into a buffer before they are handled. See
            `ReceivedEntry.counted`.
        hold_ms: The minimum visibility timeout, which applies even if a group's own is shorter.
        nonce: A unique ID for this call, which lets Redis recognize a retry.
        listener_limits: The free capacity of the listeners in every group. Only workers pass it.
        interrupt_wait: Whether to interrupt the worker's blocking wait for new messages.
    """
    lines = [" ".join(groups)]
    if listener_limits is not None:
        lines.append(str(int(interrupt_wait)))
        lines += [_limits_line(listener_limits[group]) for group in groups]
    settled: list[Argument] = []
    for settlement in settlements:
        ids, numbers = zip(*settlement.entries, strict=True)
        if settlement.action == SETTLEMENT.ACK:
            detail = str(sum(numbers))
        else:
            detail = f"{settlement.delay_ms} {settlement.reason}"
        settled += (settlement.action, settlement.group, settlement.place, detail)
        settled += (" ".join(map(str, numbers)), len(ids), *ids)
    mode = RECEIVE_MODE.PREFETCH if prefetch else hold_ms
    args: NamedArguments = {
        "consumer": consumer,
        "nonce": nonce,
        "want": min(limit, BATCH_MAX),
        "join": f"{is_first_call:d}{mode}",
        "groups": "\n".join(lines),
        "settlements": settled,
    }
    return paged("bus/ack_and_receive", shard, args, _read_result, raw=True)


def _limits_line(routes: dict[str, int]) -> str:
    """Encodes how many messages each of a group's listeners can accept.

    The line starts with the largest capacity. Each listener's fingerprint and capacity follow.
    """
    line = str(max(routes.values()))
    for name, room in routes.items():
        line += f" {name} {room}"
    return line


def settle_all(action: str, received: Sequence[ReceivedEntry], **more: Any) -> list[Settlement]:
    """Batches one action, such as an ack, for many entries by consumer group and stream."""
    places: dict[tuple[str, str], list[tuple[str, int]]] = {}
    for entry in received:
        number = entry.size if action == SETTLEMENT.ACK else entry.attempt
        name = entry.entry_id
        if entry.place[1:2] == CHANNEL.SESSION:
            name += " " + as_text(entry.header[_ID_IN_HEADER])
        places.setdefault((entry.group, entry.place), []).append((name, number))
    return [
        Settlement(action, group, place, tuple(entries[start : start + BATCH_MAX]), **more)
        for (group, place), entries in places.items()
        for start in range(0, len(entries), BATCH_MAX)
    ]


def _read_result(reply: Any) -> ReceiveResult:
    """Parses the reply of the `ack_and_receive` script.

    The entries arrive in batches, in one flat list. Each batch starts with a heading, which gives
    the number of entries and the number of list items per entry (`width`).
    """
    _, words, next_due_ms, more, missing = reply
    entries: list[ReceivedEntry] = []
    start = 0
    while start < len(words):
        group, place, attempt, amount, width, *notes = words[start].decode().split(" ")
        end = start + 1 + int(width) * int(amount)
        batch = _read_batch(group, place, abs(int(attempt)), words[start + 1 : end], int(width))
        # In replies to workers, the batch's heading may have extra fields. The first field's
        # first letter says whether the messages are suspected of causing a crash. Its rest lists
        # the listeners that could not parse them.
        if notes:
            note, crashes, *task = notes
            task_id = task[0].removesuffix("!") if task else ""
            suspicion = "" if note[0] == SUSPICION.NONE else note[0]
            tried = tuple(route for route in note[1:].split(",") if route)
            batch = [
                entry._replace(
                    suspicion=suspicion, tried=tried, crashes=int(crashes), task_id=task_id
                )
                for entry in batch
            ]
        if int(attempt) < 0:
            batch = [entry._replace(counted=False) for entry in batch]
        entries += batch
        start = end
    return ReceiveResult(
        entries=tuple(entries),
        next_due_ms=None if next_due_ms < 0 else next_due_ms,
        more=more == 1,
        missing_groups=tuple(map(as_text, missing)),
    )


def _read_batch(
    group: str, place: str, attempt: int, words: list[bytes], width: int
) -> list[ReceivedEntry]:
    """Parses the entries of one batch.

    A compact entry has two items: the ID, and the header and body joined by a newline. A full entry
    has four: the ID, header, details and body.
    """
    # `words` is a flattened table with one row per entry. Slice it into columns, which is faster
    # than looping over its items.
    ids, *columns = (words[column::width] for column in range(width))
    if width == BUS.COMPACT_WIDTH:
        (texts,) = columns
        rows = [text.partition(b"\n") for text in texts]
    else:
        rows = list(zip(*columns, strict=True))
    entries = [
        ReceivedEntry(
            group, place, entry_id.decode(), len(header) + len(body), attempt, header, body
        )
        for entry_id, (header, _, body) in zip(ids, rows, strict=True)
    ]
    if width == BUS.COMPACT_WIDTH:
        return entries
    _headers, details, _bodies = columns
    return list(map(_with_details, entries, details, strict=True))


def _with_details(entry: ReceivedEntry, details: bytes) -> ReceivedEntry:
    """Returns the entry with its expiry time and, for a requeued message, its original channel."""
    expires, _, channel = as_text(details).partition(" ")
    is_plain = not expires and not channel
    return entry if is_plain else entry._replace(expires_ms=count_or_zero(expires), channel=channel)


def extend_consumer(shard: int, consumer: str, *, keep_s: float, hold_ms: int = 0) -> Call[int]:
    """Extends the visibility timeout of all messages that a consumer holds.

    Args:
        keep_s: The longest visibility timeout among the consumer's groups.
    """
    return Call("bus/extend_consumer", shard, (consumer, round(keep_s * 1000), hold_ms), int)


def extend_visibility(
    shard: int, consumer: str, held: Sequence[ReceivedEntry], *, hold_ms: int = 0
) -> Call[list[ReceivedEntry]]:
    """Extends the visibility time of messages. Returns those that the consumer no longer holds."""

    def read(reply: list[str]) -> list[ReceivedEntry]:
        lost = {tuple(name.split(" ")) for name in reply}
        return [entry for entry in held if (entry.group, entry.place, entry.entry_id) in lost]

    args: list[Argument] = [consumer, hold_ms]
    # No ack is sent. `settle_all` is only used to group the entries by stream.
    for batch in settle_all(SETTLEMENT.ACK, held):
        entry_ids = [name.partition(" ")[0] for name, _ in batch.entries]
        args += (batch.group, batch.place, len(entry_ids), *entry_ids)
    return Call("bus/extend_visibility", shard, tuple(args), read)


def start_deliveries(shard: int, consumer: str, held: Sequence[ReceivedEntry]) -> Call[list[int]]:
    """Tells Redis to count a batch of prefetched messages as delivered.

    The result has one number per message, which is 1 if this consumer still holds the message.
    """
    args: list[Argument] = [consumer]
    for entry in held:
        args += (entry.group, entry.place, entry.entry_id, entry.attempt)
    return Call("bus/start_deliveries", shard, tuple(args), list)
