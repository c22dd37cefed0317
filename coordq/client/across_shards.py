"""Steps of operations whose tasks are on several shards."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import logging
from typing import Final

from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.work.shards.outbox import apply_outbox, read_outbox, read_shards

HOPS_MAX: Final = 4
PAGE: Final = 50
"""As in shard/read_outbox."""
_log = logging.getLogger("coordq.worker")


async def flush_outboxes(engine: AsyncEngine, first: int) -> None:
    """Flushes the outboxes of a shard, then those of the shards that got entries, and so on."""
    sources = {first}
    for _ in range(HOPS_MAX):
        targets: set[int] = set()
        for source in sources:
            key = keys.outboxes(keys.root(engine.namespace, source))
            for target in read_shards(await engine.execute(source, "SMEMBERS", key), engine.shards):
                await flush_outbox(engine, source, target)
                targets.add(target)
        sources = targets


async def flush_outbox(
    engine: AsyncEngine, source: int, target: int, *, until_empty: bool = False
) -> int:
    """Pass on the entries that one shard has for another; returns how many.

    until_empty: also all that are sent meanwhile, however long that takes.
    """
    amount, is_last = 0, False
    entries = await engine.run(read_outbox(source, target))
    while entries and not is_last:
        applied, problems = await engine.run(apply_outbox(source, target, entries))
        for problem in problems:
            _log.error("skipped an outbox entry of shard %d for %d: %s", source, target, problem)
        amount += len(entries)
        is_last = len(entries) < PAGE and not until_empty
        entries = await engine.run(read_outbox(source, target, applied=applied))
    return amount
