"""The claims of one child process, in shared memory that survives the child.

The table is a small anonymous file that the parent and one child both map. The child writes each
claim into a row before the handler starts, and clears the row when Redis has acknowledged the
outcome. The parent therefore knows the claims of a blocked child, and can release those of a dead
one.

The file has three parts:

1. The header consists of 64-bit words. It holds the fields in `CounterField`, the histograms and
   the per-agent counters.
2. Each shard has two timestamps, in monotonic nanoseconds: when the parent sent the last heartbeat
   that the shard answered, and when the visibility timeouts of the child's messages were last
   extended.
3. Each claim has a 64-byte row. It holds a checksum, the deadline, the `ClaimPhase`, the length of
   the claim key, and the key itself ("id|fence").

Writing a word is atomic, but writing a row is not. A reader detects a half-written row by its
checksum, and reads it again. If the child died while writing, the row counts as empty. That is
safe, because either the handler had not started or its outcome was already acknowledged.
"""

from __future__ import annotations

import math
import mmap
import os
import re
import struct
import tempfile
from array import array
from dataclasses import dataclass
from enum import IntEnum
from typing import Final
from zlib import crc32

from coordq.base import clock

ROW_SIZE: Final = 64
MEMBER_MAX: Final = 50
SPARE_ROWS: Final = 256
"""The extra rows in a claim table, beyond its three rows per slot.

They hold the claims of handlers in a blocking wait, which do not occupy a slot.
"""
WATCH_S: Final = 1.0
"""For how long the parent watches PREFETCHED_AT after a child has said that it prefetches."""
READ_TRIES: Final = 4
BUCKETS: Final = 48
"""The number of histogram buckets.

The last is for durations over 2**46 microseconds (two years).
"""
AGENT_ROWS: Final = 32
"""The number of rows for per-agent counters. See `agent_counters.py`."""
ROW_WORDS: Final = 4
"""The number of counters per agent: succeeded, failed, total milliseconds and running."""

_MAGIC: Final = 0xC0_04_D9_04
"""Increase this when the layout changes, so that a child rejects the table of an older parent."""
_WORD_BYTES: Final = 8
_COUNTERS: Final = 17
_AGENT_ROWS_AT: Final = _COUNTERS + 2 * BUCKETS
_HEAD_WORDS: Final = _AGENT_ROWS_AT + AGENT_ROWS * ROW_WORDS
_MEMBER: Final = re.compile(rb"[0-9a-v]{22}\|[0-9]{1,20}\Z")
_CHECK: Final = struct.Struct("<I")
_BODY: Final = struct.Struct(f"<qBB{MEMBER_MAX}s")
_EMPTY: Final = bytes(ROW_SIZE)


class CounterField(IntEnum):
    """The indexes of the 64-bit fields in the claim table's header.

    The parent writes MAGIC, ROWS, SHARDS, CONSUMER and REVOKED_AT, and the child the others.
    """

    MAGIC = 0
    ROWS = 1
    SHARDS = 2
    TICK = 3
    """When the child's event loop last ran, in monotonic nanoseconds."""
    MESSAGES_RUNNING = 4
    """The number of messages that the child's listeners are handling."""
    SUCCEEDED = 5
    FAILED = 6
    RUNNING = 7
    HELD_MS = 8
    """The total time for which slots were occupied."""
    WORKED_MS = 9
    """The total time for which handlers ran."""
    LISTENER_DEADLINE = 10
    """The time after which the parent kills the child if the child's event loop is blocked.

    It is somewhat later than a running listener's timeout. The unit is monotonic nanoseconds; 0
    means never.
    """
    SUSPECT_MESSAGE = 11
    """1 while a listener handles a message that is the only running suspect, and otherwise 0.

    If the child crashes during that time, its running tasks are not blamed.
    """
    CONSUMER = 12
    """A suffix for the child's consumer name on the message bus.

    It distinguishes the child from the one that it replaces, which may still be draining.
    """
    PROCESS_GROUP = 13
    """The process group of a running RQ job, which must not outlive the child; 0 for none."""
    MESSAGES_ENDED = 14
    """The number of listener runs that have ended, with any outcome."""
    PREFETCHED_AT = 15
    """When the child asked for its oldest claim without a slot, in monotonic nanoseconds, or 0."""
    REVOKED_AT = 16
    """The child must not start claims that it asked for before this time; see `prefetch_watch`."""


class Histogram(IntEnum):
    """Offsets of the histograms in the header."""

    WAITS = _COUNTERS
    RUNS = _COUNTERS + BUCKETS


class ClaimPhase(IntEnum):
    """How far a claim has progressed. If the child crashes, this decides which tasks are blamed."""

    WAITING = 0
    """The handler has not started, or has ended."""
    RUNNING = 1
    PREFETCHED = 2
    """The claim has no slot yet, and the parent may revoke it."""


@dataclass(frozen=True, slots=True)
class ClaimRecord:
    """A copy of one row of the shared claim table."""

    row: int
    member: str
    phase: ClaimPhase
    deadline_ns: int
    """The time after which the parent kills the child if the child's event loop is blocked.

    It is somewhat later than the task's timeout. The unit is monotonic nanoseconds; 0 means never.
    """

    @property
    def task_id(self) -> str:
        task_id, _, _fence = self.member.partition("|")
        return task_id


class SharedClaimTable:
    """One child's claims and counters in shared memory. Use `create` for a new table.

    Args:
        fd: The descriptor that the child has inherited.

    Raises:
        ValueError: If the file is not a claim table with this layout.
    """

    __slots__ = ("_decoded", "_map", "_rows_at", "_words", "fd", "rows", "shards")

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._map = mmap.mmap(fd, os.fstat(fd).st_size)
        self._words = memoryview(self._map).cast("Q")
        if self._words[CounterField.MAGIC] != _MAGIC:
            raise ValueError(
                "The worker's main process did not pass a claim table of this release of coordq. "
                "If another release was installed while the worker ran, restart the worker."
            )
        self.rows: int = self._words[CounterField.ROWS]
        self.shards: int = self._words[CounterField.SHARDS]
        self._rows_at = _rows_at(self.shards)
        self._decoded: dict[int, tuple[bytes, ClaimRecord | None]] = {}
        """The last content of each row, since each comparison reads thousands of unchanged rows."""

    @classmethod
    def create(cls, *, rows: int, shards: int) -> SharedClaimTable:
        """Creates a table. The child opens it by its `fd`."""
        if hasattr(os, "memfd_create"):
            fd = os.memfd_create("coordq-claims")
        else:
            with tempfile.TemporaryFile() as file:
                fd = os.dup(file.fileno())
        os.ftruncate(fd, _rows_at(shards) + rows * ROW_SIZE)
        os.pwrite(fd, struct.pack("=QQQ", _MAGIC, rows, shards), 0)
        return cls(fd)

    # -- Header fields of the claim table ----------------------------------------------------------

    def get(self, word: CounterField) -> int:
        """Reads a header field."""
        return self._words[word]

    def put(self, word: CounterField, number: int) -> None:
        """Writes a header field."""
        self._words[word] = number

    def histogram(self, which: Histogram) -> list[int]:
        """Returns the counts of all buckets."""
        return self._words[which : which + BUCKETS].tolist()

    def put_histogram(self, which: Histogram, counts: list[int]) -> None:
        """Writes all buckets of a histogram."""
        self._words[which : which + BUCKETS] = memoryview(array("Q", counts))

    def agent_row(self, row: int) -> list[int]:
        """Returns the counters of one agent."""
        offset = _AGENT_ROWS_AT + row * ROW_WORDS
        return self._words[offset : offset + ROW_WORDS].tolist()

    def put_agent_row(self, row: int, counts: list[int]) -> None:
        """Writes the counters of one agent."""
        offset = _AGENT_ROWS_AT + row * ROW_WORDS
        self._words[offset : offset + ROW_WORDS] = memoryview(array("Q", counts))

    def unconfirmed_s(self, shard: int) -> float:
        """Returns for how many seconds the parent has had no answer from a shard."""
        return clock.monotonic() - self._words[_HEAD_WORDS + shard] / 1e9

    def confirm(self, shard: int, sent_at: float) -> None:
        """Records that a shard has answered a heartbeat that was sent at this monotonic time."""
        self._words[_HEAD_WORDS + shard] = int(sent_at * 1e9)

    def extended_s(self, shard: int) -> float:
        """Returns when the visibility timeouts of the child's messages were last extended.

        The time is kept per shard, in monotonic seconds.
        """
        return self._words[_HEAD_WORDS + self.shards + shard] / 1e9

    def mark_extended(self, shard: int, moment_s: float) -> None:
        """Records when the visibility timeouts of the child's messages were extended."""
        latest_s = max(moment_s, self.extended_s(shard))
        self._words[_HEAD_WORDS + self.shards + shard] = int(latest_s * 1e9)

    def consumer_name(self, process: str) -> str:
        """Returns the child's name as a consumer of messages, given its `<worker>/<index>`."""
        number = self.get(CounterField.CONSUMER)
        return f"{process}-{number}" if number else process

    # -- Rows of the claim table -------------------------------------------------------------------

    def write(
        self,
        row: int,
        member: bytes,
        *,
        phase: ClaimPhase = ClaimPhase.RUNNING,
        deadline_ns: int = 0,
    ) -> None:
        """Writes a claim into a row. `member` is the claim key, of at most MEMBER_MAX bytes."""
        if len(member) > MEMBER_MAX:
            raise ValueError(f"{member!r} does not fit into a row")
        body = _BODY.pack(deadline_ns, phase, len(member), member)
        offset = self._rows_at + row * ROW_SIZE
        self._map[offset : offset + ROW_SIZE] = _CHECK.pack(crc32(body)) + body

    def clear(self, row: int) -> None:
        """Empties a row, after Redis has acknowledged the outcome."""
        offset = self._rows_at + row * ROW_SIZE
        self._map[offset : offset + ROW_SIZE] = _EMPTY

    def read(self, row: int) -> ClaimRecord | None:
        """Returns the claim in a row; None if the row is empty or half-written."""
        offset = self._rows_at + row * ROW_SIZE
        for _ in range(READ_TRIES):
            raw = self._map[offset : offset + ROW_SIZE]
            if raw == _EMPTY:
                return None
            known_raw, record = self._decoded.get(row, (_EMPTY, None))
            if raw == known_raw:
                return record
            (checksum,) = _CHECK.unpack_from(raw)
            if checksum == crc32(raw[_CHECK.size :]):
                record = _decode(row, raw)
                self._decoded[row] = (raw, record)
                return record
        return None

    def claims(self) -> list[ClaimRecord]:
        """Returns all claims that the child holds."""
        records = map(self.read, range(self.rows))
        return [record for record in records if record is not None]

    def contains(self, claim: ClaimRecord) -> bool:
        """Returns whether `claim` is still in the table row that it was read from."""
        current = self.read(claim.row)
        return current is not None and current.member == claim.member

    def close(self) -> None:
        """Releases the memory and the file. The table cannot be used any more."""
        self._words.release()
        self._map.close()
        os.close(self.fd)


def _decode(row: int, raw: bytes) -> ClaimRecord | None:
    deadline_ns, phase, length, text = _BODY.unpack_from(raw, _CHECK.size)
    member = text[:length]
    if _MEMBER.match(member) is None or phase not in ClaimPhase.__members__.values():
        return None
    return ClaimRecord(row, member.decode(), ClaimPhase(phase), deadline_ns)


def _rows_at(shards: int) -> int:
    """Returns the first row's offset: the header size, rounded up to a multiple of ROW_SIZE."""
    words = _HEAD_WORDS + 2 * shards
    return math.ceil(words * _WORD_BYTES / ROW_SIZE) * ROW_SIZE
