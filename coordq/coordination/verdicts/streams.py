"""The Redis streams of a group: one for each judge, and one for the workers' requests.

The protocol treats the streams as a network that may lose, duplicate and delay messages. Senders
resend important messages, so a Redis outage only causes a delay. Each entry is a batch of (kind,
message) pairs. A faulty judge could flood its stream, so readers give each stream an allowance of
messages, and pause a stream that exceeds it. Only `trim` needs more permissions than a judge has.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Any, Final

from coordq.base import clock
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError, RedisAccessDenied, UnrecognizedData

WORKERS: Final = ""
"""The sender name that stands for all workers. No judge can have an empty name."""
OPEN: Final = b"open"
"""The kind of message with which a worker requests a decision."""
CLOSE: Final = b"close"
"""The kind of message with which a worker withdraws a request. It contains the decision ID."""
SIGNED: Final = b"m"
"""The kind of message that carries a judge's signed vote."""

KEEP_MS: Final = 30_000
LOOK_BACK_MS: Final = 2000
BLOCK_S: Final = 0.5
READ_ENTRIES: Final = 16
ENTRY_MESSAGES: Final = 64
ENTRY_BYTES: Final = 256 * 1024
"""No more messages are added to a stream entry once it reaches this size."""
ENTRY_BYTES_MAX: Final = 4 * 1024 * 1024
STREAM_ENTRIES_MAX: Final = 10_000
STREAM_BYTES_MAX: Final = 64 * 1024 * 1024
PAUSE_MAX_S: Final = 60.0
# Readers rate-limit each judge's stream with a token bucket, called its allowance. A message costs
# one token, plus one token per BYTES_PER_MESSAGE of its size.
ALLOWANCE_MAX: Final = 2000
ALLOWANCE_PER_S: Final = 300
ALLOWANCE_PER_REQUEST: Final = 16
BYTES_PER_MESSAGE: Final = 32 * 1024

_log: Final = logging.getLogger("coordq.verdicts")
RETRY_S: Final = 1.0


@dataclass(slots=True)
class _StreamPosition:
    sender: str
    last_id: bytes = b""
    """The ID of the last entry read. If empty, reading starts LOOK_BACK_MS in the past."""
    allowance: float = ALLOWANCE_MAX
    paused_until: float = 0.0


class JudgeStreams:
    """The streams of one group, for one reader and one writer."""

    def __init__(self, engine: AsyncEngine, group: str) -> None:
        self._engine = engine
        self._group = group
        self._positions: dict[bytes, _StreamPosition] = {}
        self._checked_at = 0.0
        self._written_ms = 0

    def _key(self, sender: str) -> bytes:
        root = keys.root(self._engine.namespace, 0)
        if sender == WORKERS:
            return verdict_keys.verdict_requests(root, self._group).encode()
        return verdict_keys.judge_stream(root, self._group, sender).encode()

    def follow(self, judges: Iterable[str]) -> None:
        """Sets the judges whose streams are read from now on, besides the workers' requests."""
        senders = {self._key(sender): sender for sender in (WORKERS, *judges)}
        self._positions = {
            key: self._positions.get(key) or _StreamPosition(sender)
            for key, sender in senders.items()
        }

    def skip_to_now(self) -> None:
        """Skips old entries that were written while this reader was idle."""
        oldest_ms = clock.redis_now_ms() - LOOK_BACK_MS
        for position in self._positions.values():
            if position.last_id and _entry_time_ms(position.last_id) < oldest_ms:
                position.last_id = b"%d-0" % oldest_ms

    async def append(self, sender: str, messages: Sequence[tuple[bytes, bytes]]) -> None:
        """Appends (kind, message) pairs to a stream, and drops its old entries."""
        for fields in _pack_entries(messages):
            oldest = max(0, self._written_ms - KEEP_MS)
            entry_id = await self._engine.execute(
                0, "XADD", self._key(sender), "MINID", oldest, "*", *fields
            )
            self._written_ms = _entry_time_ms(entry_id)

    async def check_access(self, judge: str) -> None:
        """Checks that the judge may write to its stream, by appending an empty message.

        Raises RedisAccessDenied or RedisUnreachable.
        """
        try:
            await self.append(judge, [(SIGNED, b"")])
        except RedisAccessDenied as error:
            raise RedisAccessDenied(
                f"Redis denied judge {judge} the login or access to its stream. Use the user that "
                f"`coordq acl judge {judge}` prints for this namespace and group."
            ) from error

    async def read(self) -> list[tuple[str, bytes, bytes]]:
        """Returns new (sender, kind, message) triples, blocking for up to half a second."""
        now = clock.monotonic()
        wanted = {
            key: position
            for key, position in self._positions.items()
            if position.paused_until <= now
        }
        try:
            all_have_ids = all(position.last_id for position in wanted.values())
            if now - self._checked_at > 1 or not all_have_ids:
                await self._check_positions(wanted)
            reply = await self._engine.execute(
                0,
                *("XREAD", "COUNT", READ_ENTRIES, "BLOCK", int(BLOCK_S * 1000), "STREAMS"),
                *wanted,
                *(position.last_id for position in wanted.values()),
                timeout_s=BLOCK_S,
            )
        except UnrecognizedData:
            await self._pause_non_streams(wanted)
            return []
        messages: list[tuple[str, bytes, bytes]] = []
        for key, entries in reply or ():
            messages.extend(self._unpack(wanted[key], entries))
        return messages

    async def _check_positions(self, wanted: dict[bytes, _StreamPosition]) -> None:
        """Refills the streams' rate limits, and resets missing or invalid read positions.

        A position is invalid if it lies beyond the end of the stream. Stream IDs are timestamps, so
        this can happen after a failover to a server whose clock is behind.
        """
        now_ms = await self._engine.now_ms()
        self._raise_allowances((clock.monotonic() - self._checked_at) * ALLOWANCE_PER_S)
        self._checked_at = clock.monotonic()
        for key, position in wanted.items():
            if not position.last_id or await self._is_past_end(key, position.last_id, now_ms):
                position.last_id = b"%d-0" % (now_ms - LOOK_BACK_MS)

    async def _is_past_end(self, key: bytes, entry_id: bytes, now_ms: int) -> bool:
        """Returns whether `entry_id` has a future timestamp and is past the stream's last entry."""
        if _entry_time_ms(entry_id) <= now_ms:
            return False
        return not await self._engine.execute(0, "XRANGE", key, entry_id, "+", "COUNT", 1)

    async def _pause_non_streams(self, wanted: dict[bytes, _StreamPosition]) -> None:
        """Stops reading from a judge for a while if its Redis key is not a stream.

        One XREAD covers all judges, and a single key of the wrong type would make it fail.
        """
        for key, position in wanted.items():
            try:
                await self._engine.execute(0, "XRANGE", key, "0-0", "0-0")
            except UnrecognizedData:
                if position.sender == WORKERS:
                    raise
                _pause(position, PAUSE_MAX_S, "its key is not a stream")

    def _raise_allowances(self, messages: float) -> None:
        for position in self._positions.values():
            position.allowance = min(ALLOWANCE_MAX, position.allowance + messages)

    def _unpack(
        self, position: _StreamPosition, entries: Any
    ) -> Iterator[tuple[str, bytes, bytes]]:
        """Yields the messages in a stream's entries, and counts them against its rate limit."""
        for entry_id, fields in entries:
            position.last_id = entry_id
            count = len(fields) // 2
            size = sum(map(len, fields))
            if position.sender == WORKERS:
                self._raise_allowances(count * ALLOWANCE_PER_REQUEST)
            elif count > ENTRY_MESSAGES or size > ENTRY_BYTES_MAX:
                _pause(position, PAUSE_MAX_S, "it wrote an entry that is too large")
                return
            elif position.allowance < 0:
                # The judge has exceeded its rate limit, so stop reading its stream for a while. A
                # faulty judge can give its entries future timestamps, so that we read them again
                # after every pause. Pausing for one second per MiB read limits the traffic even
                # then.
                read_bytes = sum(len(field) for _, entry in entries for field in entry)
                pause_s = min(max(2, read_bytes // 2**20), PAUSE_MAX_S)
                _pause(position, pause_s, "it writes more than its decisions need")
                return
            else:
                position.allowance -= count + size / BYTES_PER_MESSAGE
            for kind, message in zip(fields[::2], fields[1::2], strict=True):
                yield position.sender, kind, message

    async def trim(self) -> None:
        """Caps the length of each stream, and renews its TTL.

        A key is deleted if it still uses too much memory, or if it is not a stream.
        """
        streams = list(self._positions)
        async with await self._engine.dedicated(0) as connection:
            await connection.attempt(
                *(("XTRIM", key, "MAXLEN", "~", STREAM_ENTRIES_MAX) for key in streams),
                *(("PEXPIRE", key, 10 * KEEP_MS) for key in streams),
            )
            sizes = await connection.attempt(
                *(("MEMORY", "USAGE", key, "SAMPLES", STREAM_ENTRIES_MAX) for key in streams)
            )
            kinds = await connection.attempt(*(("TYPE", key) for key in streams))
            for key, size, kind in zip(streams, sizes or repeat(0), kinds or (), strict=False):
                if (size or 0) > STREAM_BYTES_MAX or kind not in (b"stream", b"none"):
                    await connection.execute("UNLINK", key)


def _pause(position: _StreamPosition, seconds: float, reason: str) -> None:
    _log.warning("judge %s is not read for %g s: %s", position.sender, seconds, reason)
    position.paused_until = clock.monotonic() + seconds
    position.last_id = b""


def _entry_time_ms(entry_id: bytes) -> int:
    return int(entry_id.partition(b"-")[0])


def _pack_entries(messages: Sequence[tuple[bytes, bytes]]) -> Iterator[list[bytes]]:
    """Splits (kind, message) pairs into batches, and yields each as one stream entry's fields."""
    fields: list[bytes] = []
    size = 0
    for kind, message in messages:
        fields += (kind, message)
        size += len(message)
        if size >= ENTRY_BYTES or len(fields) == 2 * ENTRY_MESSAGES:
            yield fields
            fields = []
            size = 0
    if fields:
        yield fields


class BatchSender:
    """Appends messages to a stream in batches.

    A batch that fails is dropped. That is safe, because judges and workers resend their messages.
    """

    def __init__(self, streams: JudgeStreams, sender: str) -> None:
        self._streams = streams
        self._sender = sender
        self._waiting: dict[tuple[bytes, bytes], None] = {}
        self._has_messages = asyncio.Event()

    def send(self, kind: bytes, message: bytes) -> None:
        """Queues a message for the next batch. A duplicate replaces the earlier copy."""
        self._waiting.pop((kind, message), None)
        self._waiting[kind, message] = None
        self._has_messages.set()

    async def run(self, before_sending: Callable[[], Awaitable[None]] | None = None) -> None:
        """Sends batches forever. `before_sending` is called just before each batch is sent."""
        while True:
            await self._has_messages.wait()
            self._has_messages.clear()
            batch = list(self._waiting)
            self._waiting = {}
            if before_sending is not None:
                await before_sending()
            try:
                await self._streams.append(self._sender, batch)
            except CoordqError as error:
                _log.warning("messages for verdicts were not sent; trying again: %s", error)
                await asyncio.sleep(RETRY_S)


async def read_or_pause(streams: JudgeStreams) -> list[tuple[str, bytes, bytes]]:
    """Returns new messages. On a Redis error, logs it, pauses and returns an empty list."""
    try:
        return await streams.read()
    except CoordqError as error:
        _log.warning("the messages of judges cannot be read: %s", error)
        await asyncio.sleep(RETRY_S)
        return []
