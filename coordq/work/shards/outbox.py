"""Calls that pass outbox entries from one shard to another. See lua/lib/outbox.lua."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordq.engine.call import Call


def read_shards(members: Sequence[bytes], shards: int) -> list[int]:
    """The members of SET outboxes that are shards of the namespace."""
    return [shard for shard in range(shards) if b"%d" % shard in members]


def read_outbox(source: int, target: int, *, applied: int = 0) -> Call[list[bytes]]:
    """Delete the entries up to the number `applied`, and read a page of the rest."""
    return Call("shard/read_outbox", source, (target, applied), list)


def apply_outbox(source: int, target: int, entries: Sequence[bytes]) -> Call[tuple[int, list[str]]]:
    """Apply entries, each once. The reply is the number of the last, and why any have failed."""

    def read(reply: Any) -> tuple[int, list[str]]:
        return int(reply[0]), [problem.decode(errors="replace") for problem in reply[1]]

    return Call("shard/apply_outbox", target, (source, *entries), read)
