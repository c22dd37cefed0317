# Generated from ../scan.py by scripts/generate_sync_client.py: do not edit.
"""Reads a whole SET, HASH or ZSET in pages, so that Redis can serve others in between."""

from __future__ import annotations

from coordq.engine.call import PAGE
from coordq.engine.sync_engine import Engine


def scan_set(engine: Engine, shard: int, key: str) -> set[str]:
    """Returns the members of a SET."""
    return {one.decode(errors="replace") for one in scan_as_list(engine, shard, "SSCAN", key)}


def scan_pairs(engine: Engine, shard: int, command: str, key: str) -> dict[str, bytes]:
    """Returns the values of a HASH by field (HSCAN), or the scores of a ZSET by member (ZSCAN)."""
    flat = scan_as_list(engine, shard, command, key)
    return {flat[at].decode(errors="replace"): flat[at + 1] for at in range(0, len(flat), 2)}


def scan_as_list(engine: Engine, shard: int, command: str, key: str) -> list[bytes]:
    """Returns all pages as one list, in which a member may occur twice."""
    found: list[bytes] = []
    cursor = b"0"
    while True:
        cursor, page = engine.execute(shard, command, key, cursor, "COUNT", PAGE)
        found += page
        if cursor == b"0":
            return found
