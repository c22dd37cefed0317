"""The replicated registry: keys with a JSON value and a version, in one register each.

`client.consensus` documents its methods.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import log_unreadable
from coordq.coordination.consensus.model import Register, decode_value, encode_value
from coordq.coordination.consensus.prefixed_store import (
    PAGE,
    ConflictRetries,
    RegisterScope,
    gather_all,
)
from coordq.errors import Conflict, UnrecognizedData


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


class ReplicatedRegistry:
    """Keys with JSON values and versions."""

    def __init__(self, scope: RegisterScope) -> None:
        self._scope = scope.below("value/")

    async def get(self, key: str, *, stale: bool = False) -> RegistryEntry:
        """Returns the entry, also of a key that does not exist."""
        return RegistryEntry.decode(key, await self._scope.read(key, stale=stale))

    async def set(self, key: str, value: Any, *, if_version: int | None = None) -> RegistryEntry:
        """Writes a value, and returns the entry that this write made."""
        encoded = encode_value(value, what=f"The value of {key!r}")
        return RegistryEntry(key, value, await self._write(key, encoded, if_version), exists=True)

    async def delete(self, key: str, *, if_version: int | None = None) -> bool:
        """Deletes a key, and returns whether it existed."""
        return await self._write(key, None, if_version) > 0

    async def _write(self, key: str, value: bytes | None, if_version: int | None) -> int:
        """Returns the new version; 0 if there was nothing to delete."""
        retries = ConflictRetries(key, self._scope.timeout_s)
        if if_version is None or value is None:
            register = await self._scope.read(key)
        else:
            register = Register(version=if_version)
        while True:
            check_version(key, register, if_version)
            if value is None and register.value is None:
                return 0
            result = await self._scope.write(key, value, register.version)
            if result.written:
                return register.version + 1
            register = result.register
            retries.lost()  # without a pause, in which the version would get old

    async def wait_for_change(
        self, key: str, version: int, *, timeout_s: float
    ) -> RegistryEntry | None:
        """Returns an entry newer than `version`; None if there is none in time."""
        register = await self._scope.wait_for_change(key, version, timeout_s)
        return None if register is None else RegistryEntry.decode(key, register)

    async def list(self, prefix: str = "") -> list[RegistryEntry]:
        """Returns the entries whose keys have a prefix; an unreadable one is logged instead."""
        keys = await self._scope.list_keys(prefix)
        found = []
        for at in range(0, len(keys), PAGE):
            found += await gather_all(map(self._get_if_readable, keys[at : at + PAGE]))
        return [entry for entry in found if entry]

    async def _get_if_readable(self, key: str) -> RegistryEntry | None:
        try:
            return await self.get(key)
        except UnrecognizedData as error:
            log_unreadable("registry key", key, error)
            return None
