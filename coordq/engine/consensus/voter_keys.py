"""The keys of a voter; lua/lib/voter.lua describes them."""

from __future__ import annotations

from typing import Final

ROOT: Final = "cq:{voter}:"
CHANGES: Final = b"changes"
"""The register that decides changes of the voters. It holds the latest joint configuration."""
_DATA: Final = b"data/"


def register_name(key: str) -> bytes:
    """Returns the name of the register for a caller's key; none is CHANGES."""
    return _DATA + key.encode()


def key_of(name: bytes) -> str:
    """Returns the caller's key for the name of a register."""
    return name.removeprefix(_DATA).decode(errors="replace")


def register(name: bytes) -> bytes:
    """A voter's record of a register: HASH. Also the channel for its commits."""
    return f"{ROOT}register:".encode() + name
