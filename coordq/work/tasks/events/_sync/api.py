# Generated from ../api.py by scripts/generate: do not edit.
"""`client.events()`: what happened in a namespace."""

from __future__ import annotations

from collections.abc import Iterator

from coordq.engine import keys
from coordq.engine.call import BLOCK_S, PAGE, Argument
from coordq.engine.sync_engine import Engine
from coordq.work.tasks.events.model import Event, read_entry


def read_events(engine: Engine, after: str, *, follow: bool) -> Iterator[Event]:
    """Yields the events of all shards after a position, and with `follow` waits for more."""
    start = str(engine.now_ms()) if after == "$" else after
    positions = dict.fromkeys(range(engine.shards), start)
    block_s = BLOCK_S / engine.shards if follow else 0.0
    while True:
        got_events = False
        for shard, position in positions.items():
            for event in _read_page(engine, shard, position, block_s):
                positions[shard] = event.at
                got_events = True
                yield event
        if not (got_events or follow):
            return


def _read_page(engine: Engine, shard: int, after: str, block_s: float) -> list[Event]:
    """Reads up to 500 events of a shard, and waits up to `block_s` for the first."""
    key = keys.events(keys.root(engine.namespace, shard))
    block: tuple[Argument, ...] = ("BLOCK", int(block_s * 1000)) if block_s else ()
    words = ("XREAD", "COUNT", PAGE, *block, "STREAMS", key, after)
    reply = engine.execute(shard, *words, timeout_s=block_s)
    if not reply:
        return []
    _stream_key, entries = reply[0]
    return [event for entry in entries for event in read_entry(shard, entry)]
