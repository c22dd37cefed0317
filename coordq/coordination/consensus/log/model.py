"""The data model of the ordered log: numbered write-once rows, as in the CORFU shared log.

A *row* holds one batch of entries. It is stored in a register, which is a versioned key in the
consensus store. A writer fills a row only after it has seen the previous row, so rows and entry
indexes have no gaps. A row keeps the ID of its write, so a writer whose reply was lost can find out
whether its write succeeded.

Rows reuse the registers of trimmed batches, as in a ring buffer. Each use increases the register's
version twice: when the row is filled and when it is trimmed.

In etcd, trimming deletes the register, so a trimmed row looks like a row that was never written.
To tell the two apart, `LogBounds` records how far the log was trimmed. In etcd, an append succeeds
only if the bounds have not changed since the writer read them.
"""

from __future__ import annotations

import struct
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import has_shape
from coordq.coordination.consensus.model import Register, decode_value, encode_value, unrecognized

RING_ROWS: Final = 1_000_000
"""The maximum number of untrimmed batches in a log. This number is part of the stored format."""
_BOUNDS_FIELDS: Final = ("trimmed_index", "freed_slots", "filled_slots", "trimmed_slots")
"""The names under which the fields of `LogBounds` are stored, in order.

Do not change these names, because existing logs use them.
"""
_HEADER: Final = struct.Struct(">4sQQ")
_MAGIC: Final = b"log1"


@dataclass(frozen=True, slots=True)
class LogEntry(JSONFields):
    """An entry of a log. Indexes start at 1 and have no gaps."""

    index: int
    value: Any


class LogEnd(NamedTuple):
    """The end of a log: the number of the next row to write, and the last entry's index."""

    row: int = 0
    last_index: int = 0


class LogBounds(NamedTuple):
    """How far a log has been filled and trimmed. The numbers never decrease."""

    trimmed_index: int = 0
    """Entries up to and including this index can no longer be read."""
    freed_rows: int = 0
    """The number of rows known to be deleted. An interrupted trim continues from this row."""
    filled_rows: int = 0
    """A lower bound on the number of rows written. New clients search for the end from here."""
    trimmed_rows: int = 0
    """The number of rows at the start of the log whose keys a trim may have deleted."""

    def merge(self, other: LogBounds) -> LogBounds:
        """Returns the field-wise maximum of both bounds."""
        return LogBounds(*map(max, self, other, strict=True))

    def encode(self) -> bytes:
        """Serializes the bounds as JSON for the consensus store."""
        return encode_value(dict(zip(_BOUNDS_FIELDS, self, strict=True)))

    @classmethod
    def decode(cls, register: Register, *, key: str) -> LogBounds:
        """Parses the bounds from their register. Raises UnrecognizedData."""
        if register.value is None:
            return cls()
        fields = {"trimmed_slots": 0} | decode_value(register.value, key=key, shape=dict)
        if not has_shape(fields, dict.fromkeys(_BOUNDS_FIELDS, int)):
            raise unrecognized(key)
        return cls(*(fields[name] for name in _BOUNDS_FIELDS))


class LogRow(NamedTuple):
    """The content of a log row, which stores one batch of entries.

    Rows reuse a fixed number of keys, as in a ring buffer. A row is "blocked" while its key still
    holds an older batch that has not been trimmed.
    """

    state: Literal["blocked", "empty", "filled", "trimmed"]
    first_index: int = 0
    last_index: int = 0
    values: bytes = b"[]"

    @classmethod
    def decode(cls, register: Register, empty_version: int, *, key: str) -> LogRow:
        """Builds a row from its stored form, without parsing the JSON of its entries.

        Raises UnrecognizedData.
        """
        writes = register.version - empty_version
        if writes < 0:
            return cls("blocked")
        if writes == 0:
            return cls("empty")
        if writes > 1:
            return cls("trimmed")
        stored = register.value or b""
        if not stored.startswith(_MAGIC) or len(stored) < _HEADER.size:
            raise unrecognized(key)
        _, first_index, last_index = _HEADER.unpack_from(stored)
        return cls("filled", first_index, last_index, stored[_HEADER.size :])

    def ends_by(self, index: float) -> bool:
        """Returns True if the row is filled and its last entry is at or before `index`.

        Also returns True if the row was trimmed.
        """
        return self.state == "trimmed" or (self.state == "filled" and self.last_index <= index)

    def entries(self, *, after: int, key: str) -> list[LogEntry]:
        """Returns the entries after an index. Raises UnrecognizedData."""
        values = decode_value(self.values, key=key, shape=list)
        if len(values) != self.last_index - self.first_index + 1:
            raise unrecognized(key)
        return [
            LogEntry(index, value)
            for index, value in enumerate(values, self.first_index)
            if index > after
        ]


def locate_row(row: int, ring_rows: int) -> tuple[int, int]:
    """Returns the number of the register that stores `row`, and its version before the write.

    A register is a versioned key. Registers are reused in a ring, and each use adds two versions:
    one for filling the row and one for trimming it. With 10 registers, row 3 gives (3, 0) and row
    13 gives (3, 2).
    """
    return row % ring_rows, 2 * (row // ring_rows)


def encode_batch(arrays: Sequence[bytes], *, after: int, count: int) -> bytes:
    """Joins non-empty JSON arrays, of `count` entries in all, into the value of a row."""
    values = b",".join(array[1:-1] for array in arrays)
    return _HEADER.pack(_MAGIC, after + 1, after + count) + b"[" + values + b"]"


def search_rows(start: int, *, low: int = -1) -> Generator[int, bool, int]:
    """Finds the first row that fails a test, by exponential search.

    All rows up to `low` are known to pass. The generator yields row numbers, and the caller sends
    back whether each row passes. The search takes about 2 * log2(d) reads, where d is the distance
    from `start` to the result.
    """
    high = start
    stride = 1
    while (yield high):
        low = high
        high += stride
        stride *= 2
    while high - low > 1:
        middle = max(high - stride, (low + high) // 2)
        stride = 2 * stride
        if (yield middle):
            low = middle
        else:
            high = middle
    return high
