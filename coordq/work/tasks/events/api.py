"""`client.events()`: what happened in a namespace."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import AsyncIterator

from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import BLOCK_S, PAGE, Argument
from coordq.work.tasks.events.model import Event, read_entry


async def read_events_async(
    engine: AsyncEngine, after: str, *, follow: bool
) -> AsyncIterator[Event]:
    """Yields the events of all shards after a position, and with `follow` waits for more."""
    start = str(await engine.now_ms()) if after == "$" else after
    positions = dict.fromkeys(range(engine.shards), start)
    block_s = BLOCK_S / engine.shards if follow else 0.0
    while True:
        got_events = False
        for shard, position in positions.items():
            for event in await _read_page(engine, shard, position, block_s):
                positions[shard] = event.at
                got_events = True
                yield event
        if not (got_events or follow):
            return


async def _read_page(engine: AsyncEngine, shard: int, after: str, block_s: float) -> list[Event]:
    """Reads up to 500 events of a shard, and waits up to `block_s` for the first."""
    key = keys.events(keys.root(engine.namespace, shard))
    block: tuple[Argument, ...] = ("BLOCK", int(block_s * 1000)) if block_s else ()
    words = ("XREAD", "COUNT", PAGE, *block, "STREAMS", key, after)
    reply = await engine.execute(shard, *words, timeout_s=block_s)
    if not reply:
        return []
    _stream_key, entries = reply[0]
    return [event for entry in entries for event in read_entry(shard, entry)]
