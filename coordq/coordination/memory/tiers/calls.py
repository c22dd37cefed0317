"""The calls of the scripts in lua/memory that move entries between the tiers.

Those with an epoch raise StaleEpoch; a client gives "".
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Literal

from coordq.base.untrusted_data import read_each
from coordq.coordination.memory.calls import SHARD, encode_body, read_state
from coordq.coordination.memory.model import MemoryEntry, StoredEntry
from coordq.engine.call import Call, NamedArguments, named_call

BATCH: Final = 50
"""The most entries that one call changes."""
IN_REDIS: Final = "redis"
"""In place of the identity of a store, for a fleet that has none."""
Action = Literal["archive", "drop", "purge", "review"]
Sized = list[tuple[MemoryEntry, int]]
"""Entries without their text, each with the size in bytes of its text and vector."""


@dataclass(frozen=True, slots=True)
class TierStatus:
    """See lua/memory/tier_status.lua."""

    identity: str
    shown: str
    now_ms: int
    used: int
    warm: int
    dropped: int
    used_bytes: int
    limit_bytes: int

    @property
    def has_store(self) -> bool:
        """Whether entries were moved out of Redis."""
        return self.identity not in {"", IN_REDIS}


def tier_status() -> Call[TierStatus]:
    """Returns the fleet's cold store, the time, and the size of the warm tier."""

    def read_reply(reply: list[Any]) -> TierStatus:
        identity, shown = (text.decode(errors="replace") for text in reply[:2])
        return TierStatus(identity, shown, *reply[2:])

    return Call("memory/tier_status", SHARD, (), read_reply)


def without_text(entry_id: bytes, state: bytes) -> MemoryEntry:
    """An entry as far as its state tells. Raises ValueError."""
    return MemoryEntry(entry_id.decode(), "", **read_state(state))


def list_states(after: bytes) -> Call[tuple[bytes, Sized]]:
    """Returns the next cursor, b"" at the end, and a page of the entries in Redis."""

    def read_reply(rows: list[Any]) -> tuple[bytes, Sized]:
        sized = read_each("memory entry", lambda *row: (without_text(*row[:2]), row[2]), rows)
        return rows[-1][0] if rows else b"", sized

    return Call("memory/list_states", SHARD, (after,), read_reply)


def bind_store(epoch: str, expected: str, identity: str, shown: str) -> Call[bool]:
    """Records the fleet's store; false if it has another than the expected one."""
    return Call("memory/bind_store", SHARD, (epoch, expected, identity, shown), bool)


def move(epoch: str, identity: str, action: Action, entries: Iterable[MemoryEntry]) -> Call[int]:
    """Applies an action to those of up to BATCH entries that are unchanged; returns how many."""
    listed = [str(value) for one in entries for value in (one.id, one.version, one.uses)]
    return Call("memory/move", SHARD, (epoch, identity, action, *listed), int)


def promote(epoch: str, stored: StoredEntry) -> Call[int]:
    """Makes a cold entry warm if it is unchanged."""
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
    """Makes those of up to BATCH cold entries known that are neither known nor forgotten."""
    listed = []
    for one in entries:
        state = (
            f"{one.version} {one.created_us} {one.count} {one.uses} {one.used_ms} 0 0 "
            f"{one.importance} cold {one.namespace} {one.scope} {one.type} "
            f"{one.superseded_by or ''} {','.join(one.tags)}"
        )
        listed += [one.id, state]
    return Call("memory/restore", SHARD, (epoch, deadline_ms, last_id, *listed), int)
