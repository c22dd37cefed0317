"""The rules of the ordered log: a row of write-once slots with one batch each, as in CORFU.

A writer fills a slot only after it has seen the one before, so slots and indexes have no gaps. A
slot keeps the id of its write, so a writer whose reply was lost finds out whether it won.

Slots form a ring, which reuses the registers of trimmed batches. A register's version grows by two
in each round: once when filled, once when trimmed. etcd drops the register instead, so the bounds
tell whether a missing one is trimmed or empty, and an append is valid only while they are the same.
"""

from __future__ import annotations

import struct
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import has_shape
from coordq.coordination.consensus.model import Register, decode_value, encode_value, unrecognized

RING_SLOTS: Final = 1_000_000
"""The most batches that a log holds untrimmed. It is part of the stored format."""
_HEADER: Final = struct.Struct(">4sQQ")
_MAGIC: Final = b"log1"


@dataclass(frozen=True, slots=True)
class LogEntry(JSONFields):
    """An entry of a log. Indexes start at 1 and have no gaps."""

    index: int
    value: Any


class LogEnd(NamedTuple):
    """The slot after a batch, and the index of that batch's last entry."""

    slot: int = 0
    last_index: int = 0


class LogBounds(NamedTuple):
    """What a log keeps beside its slots. Each number only grows."""

    trimmed_index: int = 0
    """Entries up to this one can no longer be read."""
    freed_slots: int = 0
    """The number of slots that are certainly emptied; an interrupted trim goes on from here."""
    filled_slots: int = 0
    """At least this many slots were filled; a new client looks for the end from here."""
    trimmed_slots: int = 0
    """The registers of this many slots may have been dropped."""

    def merge(self, other: LogBounds) -> LogBounds:
        """Returns the larger of each number."""
        return LogBounds(*map(max, self, other))

    def encode(self) -> bytes:
        """Returns the value of the register."""
        return encode_value(self._asdict())

    @classmethod
    def decode(cls, register: Register, *, key: str) -> LogBounds:
        """Reads a register. Raises UnrecognizedData."""
        if register.value is None:
            return cls()
        fields = {"trimmed_slots": 0} | decode_value(register.value, key=key, shape=dict)
        if not has_shape(fields, dict.fromkeys(cls._fields, int)):
            raise unrecognized(key)
        return cls(*(fields[name] for name in cls._fields))


class LogSlot(NamedTuple):
    """The content of a slot. It is "blocked" while its register holds the batch of a round ago."""

    state: Literal["blocked", "empty", "filled", "trimmed"]
    first_index: int = 0
    last_index: int = 0
    values: bytes = b"[]"

    @classmethod
    def decode(cls, register: Register, empty_version: int, *, key: str) -> LogSlot:
        """Reads a register, without parsing its entries. Raises UnrecognizedData."""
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
        """Whether the slot was filled, and has no entry after `index` to read."""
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


def locate_slot(slot: int, ring_slots: int) -> tuple[int, int]:
    """Returns the number of a slot's register, and its version while the slot is empty."""
    return slot % ring_slots, 2 * (slot // ring_slots)


def encode_batch(arrays: Sequence[bytes], *, after: int, count: int) -> bytes:
    """Joins non-empty JSON arrays, of `count` entries in all, into the value of a slot."""
    values = b",".join(array[1:-1] for array in arrays)
    return _HEADER.pack(_MAGIC, after + 1, after + count) + b"[" + values + b"]"


def search_slots(start: int, *, low: int = -1) -> Generator[int, bool, int]:
    """Returns the first slot that fails a test, which all up to `low` pass: exponential search.

    It yields slots, and is sent whether they pass. It takes about 2 * log2(d) reads, where d is the
    distance of the result from `start`.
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
