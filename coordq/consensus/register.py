"""A versioned register, and a compare-and-set on it that is safe to repeat.

A writer that got no reply cannot know whether its write took effect. So a register keeps the ids of
its latest writes: the writer repeats the write, and finds out whose write made the next version.
"""

from __future__ import annotations

import struct
import zlib
from dataclasses import dataclass
from typing import Final, Literal

from coordq.errors import UnrecognizedData

WRITE_ID_BYTES: Final = 8
KEPT_WRITE_IDS: Final = 64
_MAGIC: Final = b"cq1"
_HEADER: Final = struct.Struct(">3sQ?")
_CHECKSUM_BYTES: Final = 4

WriteOutcome = Literal["written", "conflict", "unknown"]


def _checksum(content: bytes) -> bytes:
    return zlib.crc32(content).to_bytes(_CHECKSUM_BYTES)


@dataclass(frozen=True, slots=True)
class Register:
    """The state of a register. The default is one that was never written."""

    value: bytes | None = None
    """None if it was never written, or deleted."""
    version: int = 0
    """The number of writes so far. A deletion is a write, so a version never comes back."""
    write_ids: bytes = b""
    """The ids of the latest KEPT_WRITE_IDS writes, joined, newest first."""

    def encode(self) -> bytes:
        """Returns what a store keeps. It ends in a CRC-32, as append-only files have none."""
        header = _HEADER.pack(_MAGIC, self.version, self.value is not None)
        content = header + self.write_ids + (self.value or b"")
        return content + _checksum(content)

    @classmethod
    def decode(cls, stored: bytes | None, *, key: str) -> Register:
        """Reads what `encode` wrote; nothing is a new register. Raises UnrecognizedData."""
        if not stored:
            return cls()
        stored, crc = stored[:-_CHECKSUM_BYTES], stored[-_CHECKSUM_BYTES:]
        if stored.startswith(_MAGIC) and len(stored) >= _HEADER.size and crc == _checksum(stored):
            _, version, has_value = _HEADER.unpack_from(stored)
            end = _HEADER.size + WRITE_ID_BYTES * min(version, KEPT_WRITE_IDS)
            if len(stored) >= end:
                return cls(stored[end:] if has_value else None, version, stored[_HEADER.size : end])
        raise UnrecognizedData(
            f"The key {key!r} of the consensus store holds data that coordq did not write. "
            "Delete it there, or use another namespace.",
            key=key,
        )


@dataclass(frozen=True, slots=True)
class RegisterWrite:
    """Sets a register to `value` if it has the version `if_version`; None deletes its value."""

    value: bytes | None
    if_version: int
    id: bytes
    """WRITE_ID_BYTES random bytes; a repeated write has the same."""

    def apply(self, register: Register) -> Register:
        """Returns the register after this write: the same one, unless it has `if_version`."""
        if register.version != self.if_version:
            return register
        write_ids = (self.id + register.write_ids)[: WRITE_ID_BYTES * KEPT_WRITE_IDS]
        return Register(self.value, register.version + 1, write_ids)

    def outcome(self, register: Register) -> WriteOutcome:
        """Tells from a committed result of `apply` whether this write took effect, now or earlier.

        It is "unknown" when KEPT_WRITE_IDS writes have followed the one in question. A caller that
        has not sent the write before knows that this is a conflict.
        """
        later_writes = register.version - self.if_version - 1
        if later_writes >= KEPT_WRITE_IDS:
            return "unknown"
        if later_writes < 0:
            return "conflict"
        ours = register.write_ids.startswith(self.id, later_writes * WRITE_ID_BYTES)
        return "written" if ours else "conflict"
