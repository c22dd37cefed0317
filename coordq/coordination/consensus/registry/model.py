"""The rules of the replicated registry: keys with a JSON value and a version, one register each."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordq.base.json_fields import JSONFields
from coordq.coordination.consensus.model import Register, decode_value
from coordq.errors import Conflict


@dataclass(frozen=True, slots=True)
class RegistryEntry(JSONFields):
    """A key of the registry at one version. It is true if the key exists."""

    key: str
    value: Any
    """None if the key does not exist."""
    version: int
    """The number of writes and deletions so far; it never goes back."""
    exists: bool

    def __bool__(self) -> bool:
        return self.exists

    @classmethod
    def decode(cls, key: str, register: Register) -> RegistryEntry:
        """Reads a register. Raises UnrecognizedData."""
        if register.value is None:
            return cls(key, None, register.version, exists=False)
        return cls(key, decode_value(register.value, key=key), register.version, exists=True)


def check_version(key: str, register: Register, if_version: int | None) -> None:
    """Raises Conflict unless a write may go ahead. None fits any version, 0 any missing key."""
    if if_version in {None, register.version} or (if_version == 0 and register.value is None):
        return
    raise Conflict(
        f"The key {key!r} has version {register.version}, not {if_version}. Nothing was changed; "
        "read it again.",
        key=key,
        version=register.version,
    )
