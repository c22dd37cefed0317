"""Reads a whole SET, HASH or ZSET in pages, so that Redis can serve others in between."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE, as_dict, as_text


async def scan_set(engine: AsyncEngine, shard: int, key: str) -> set[str]:
    """Returns the members of a SET."""
    return set(await scan_as_list(engine, shard, "SSCAN", key))


async def scan_pairs(engine: AsyncEngine, shard: int, command: str, key: str) -> dict[str, str]:
    """Returns the values of a HASH by field (HSCAN), or the scores of a ZSET by member (ZSCAN)."""
    return as_dict(await scan_as_list(engine, shard, command, key))


async def scan_as_list(engine: AsyncEngine, shard: int, command: str, key: str) -> list[str]:
    """Scans a key to the end and returns all results. As with any scan, there may be duplicates."""
    pages = scan_pages(partial(engine.execute, shard), command, key)
    return [item async for page in pages for item in page]


async def scan_pages(
    execute: Callable[..., Awaitable[Any]], *command: str, match: str = "*"
) -> AsyncIterator[list[str]]:
    """Yields the pages of a command such as `SCAN` or `HSCAN key`, which `execute` sends."""
    cursor = None
    while cursor != "0":
        cursor, page = as_text(await execute(*command, cursor or 0, "MATCH", match, "COUNT", PAGE))
        yield page
