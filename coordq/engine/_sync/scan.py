# Generated from ../scan.py by scripts/generate: do not edit.
"""Reads a whole SET, HASH or ZSET in pages, so that Redis can serve others in between."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from coordq.engine.call import PAGE, as_dict, as_text
from coordq.engine.sync_engine import Engine


def scan_set(engine: Engine, shard: int, key: str) -> set[str]:
    """Returns the members of a SET."""
    return set(scan_as_list(engine, shard, "SSCAN", key))


def scan_pairs(engine: Engine, shard: int, command: str, key: str) -> dict[str, str]:
    """Returns the values of a HASH by field (HSCAN), or the scores of a ZSET by member (ZSCAN)."""
    return as_dict(scan_as_list(engine, shard, command, key))


def scan_as_list(engine: Engine, shard: int, command: str, key: str) -> list[str]:
    """Scans a key to the end and returns all results. As with any scan, there may be duplicates."""
    pages = scan_pages(partial(engine.execute, shard), command, key)
    return [item for page in pages for item in page]


def scan_pages(execute: Callable[..., Any], *command: str, match: str = "*") -> Iterator[list[str]]:
    """Yields the pages of a command such as `SCAN` or `HSCAN key`, which `execute` sends."""
    cursor = None
    while cursor != "0":
        cursor, page = as_text(execute(*command, cursor or 0, "MATCH", match, "COUNT", PAGE))
        yield page
