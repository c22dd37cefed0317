"""The calls of the scripts in lua/memory that move entries between the tiers.

Calls that take an epoch raise StaleEpoch if the leader has been replaced. A client that is not the
leader passes "" as the epoch to skip this check.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Literal

from coordq.base.untrusted_data import read_each
from coordq.coordination.memory.calls import BYTES_MAX, SHARD, TIER_MAX, encode_body, read_state
from coordq.coordination.memory.model import MemoryEntry, StoredEntry
from coordq.coordination.memory.tiers.retention import is_near_limit
from coordq.engine.call import Call, NamedArguments, as_text, named_call, read_into

BATCH: Final = 50
"""The maximum number of entries that one call changes."""
IN_REDIS: Final = "redis"
"""The store identity that is recorded for a fleet that keeps cold entries in Redis."""
Action = Literal["archive", "drop", "purge", "review"]
Sized = list[tuple[MemoryEntry, int]]
"""Entries without their text, each with the size in bytes of its text and vector."""


@dataclass(frozen=True, slots=True)
class TierStatus:
    """The fleet's cold store, and how full the memory in Redis is."""

    identity: str
    """Identifies the cold store. It is "" until the first entry becomes cold."""
    shown: str
    """The name of the cold store in messages."""
    now_ms: int
    used: int
    """Nonzero if the fleet uses the memory."""
    warm: int
    """The number of warm entries."""
    size_bytes: int
    """The size of the hot and warm entries."""
    used_bytes: int
    limit_bytes: int
    """The memory's share of Redis's maxmemory, or 0 if that is not set."""

    @property
    def has_store(self) -> bool:
        """Whether the fleet has a cold store outside Redis."""
        return self.identity not in {"", IN_REDIS}

    @property
    def is_nearly_full(self) -> bool:
        """Whether the memory is close to a limit at which it rejects new entries."""
        limits = (self.warm, TIER_MAX), (self.size_bytes, BYTES_MAX)
        if is_near_limit(self.used_bytes, self.limit_bytes):
            return True
        return any(used > 0.75 * limit for used, limit in limits)


def tier_status() -> Call[TierStatus]:
    """Reads which cold store the fleet uses, the current time, and the size of the warm tier."""
    return Call("memory/tier_status", SHARD, (), read_into(TierStatus))


def entry_from_state(entry_id: str, state: str) -> MemoryEntry:
    """Builds an entry with empty content from its metadata string. Raises ValueError."""
    return MemoryEntry(entry_id, "", **read_state(state))


def list_states(after: bytes) -> Call[tuple[bytes, Sized]]:
    """Lists one page of the entries whose content is in Redis.

    The reply is (next cursor, entries). The cursor is b"" once there are no more entries.
    """

    def read_row(entry_id: str, state: str, size: int) -> tuple[MemoryEntry, int]:
        return entry_from_state(entry_id, state), size

    def read_reply(rows: list[Any]) -> tuple[bytes, Sized]:
        last_id = rows[-1][0] if rows else b""
        return last_id, read_each("memory entry", read_row, as_text(rows))

    return Call("memory/list_states", SHARD, (after,), read_reply, raw=True)


def bind_store(epoch: str, expected: str, identity: str, shown: str) -> Call[bool]:
    """Records the fleet's cold store. Returns False if the recorded store is not `expected`."""
    return Call("memory/bind_store", SHARD, (epoch, expected, identity, shown), bool)


def move(epoch: str, identity: str, action: Action, entries: Iterable[MemoryEntry]) -> Call[int]:
    """Applies an action of memory/move to up to BATCH entries, and returns how many it affected.

    Entries that have changed since they were read are skipped.
    """
    listed = [str(value) for entry in entries for value in (entry.id, entry.version, entry.uses)]
    return Call("memory/move", SHARD, (epoch, identity, action, *listed), int)


def promote(epoch: str, stored: StoredEntry) -> Call[int]:
    """Moves a cold entry to the warm tier, unless the entry has changed since it was read."""
    entry = stored.entry
    args: NamedArguments = {
        "epoch": epoch,
        "id": entry.id,
        "version": entry.version,
        "body": encode_body(entry),
        "embedder": stored.embedder if stored.vector else "",
        "vector": stored.vector,
    }
    return named_call("memory/promote", SHARD, args, int)


def restore(
    epoch: str, deadline_ms: int, last_id: str, entries: Iterable[MemoryEntry]
) -> Call[int]:
    """Copies the metadata of up to BATCH entries from the cold store back into Redis.

    Skips entries that Redis already has, and entries that were deleted with `forget`.
    """
    listed = []
    for entry in entries:
        # Encode the entry's state in the format that `read_state` parses.
        state = (
            f"{entry.version} {entry.created_us} {entry.count} {entry.uses} {entry.used_ms} 0 0 "
            f"{entry.importance} cold {entry.namespace} {entry.scope} {entry.type} "
            f"{entry.superseded_by or ''} {','.join(entry.tags)}"
        )
        listed += [entry.id, state]
    return Call("memory/restore", SHARD, (epoch, deadline_ms, last_id, *listed), int)
