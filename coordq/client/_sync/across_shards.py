# Generated from ../across_shards.py by scripts/generate_sync_client.py: do not edit.
"""Steps of operations whose tasks are on several shards."""

from __future__ import annotations

import logging
from typing import Final

from coordq.engine import keys
from coordq.engine.sync_engine import Engine
from coordq.work.shards.outbox import apply_outbox, read_outbox, read_shards

HOPS_MAX: Final = 4
PAGE: Final = 50
"""As in shard/read_outbox."""
_log = logging.getLogger("coordq.worker")


def flush_outboxes(engine: Engine, first: int) -> None:
    """Flushes the outboxes of a shard, then those of the shards that got entries, and so on."""
    sources = {first}
    for _ in range(HOPS_MAX):
        targets: set[int] = set()
        for source in sources:
            key = keys.outboxes(keys.root(engine.namespace, source))
            for target in read_shards(engine.execute(source, "SMEMBERS", key), engine.shards):
                flush_outbox(engine, source, target)
                targets.add(target)
        sources = targets


def flush_outbox(engine: Engine, source: int, target: int, *, until_empty: bool = False) -> int:
    """Pass on the entries that one shard has for another; returns how many.

    until_empty: also all that are sent meanwhile, however long that takes.
    """
    amount, is_last = 0, False
    entries = engine.run(read_outbox(source, target))
    while entries and not is_last:
        applied, problems = engine.run(apply_outbox(source, target, entries))
        for problem in problems:
            _log.error("skipped an outbox entry of shard %d for %d: %s", source, target, problem)
        amount += len(entries)
        is_last = len(entries) < PAGE and not until_empty
        entries = engine.run(read_outbox(source, target, applied=applied))
    return amount
