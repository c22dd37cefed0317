# Generated from ../listing.py by scripts/generate: do not edit.
"""Lists and counts the entries of all tiers. Each page's last ID is the cursor for the next."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from coordq.base.untrusted_data import read_each, read_int
from coordq.coordination.memory import calls
from coordq.coordination.memory import keys as memory_keys
from coordq.coordination.memory.model import MemoryEntry, MemoryPage
from coordq.coordination.memory.scopes import MemoryCaller
from coordq.coordination.memory.search.rows import read_stored
from coordq.coordination.memory.stores.model import RowFilter
from coordq.coordination.memory.tiers._sync.cold_tier import ColdTier
from coordq.coordination.memory.tiers.calls import list_states
from coordq.engine import keys
from coordq.engine._sync.scan import scan_pairs
from coordq.engine.call import chunks
from coordq.engine.sync_engine import Engine


def read_page(
    engine: Engine, cold: ColdTier, where: RowFilter, after: str, limit: int
) -> MemoryPage:
    """Returns the first `limit` entries that match the filter and have an ID above `after`.

    Redis is read before the cold store, so that an entry that becomes cold meanwhile is not missed.
    """
    if where.matches_nothing:
        return MemoryPage([], None)
    # Do not let the cold store filter by tags or by `hidden`, because its rows may be outdated.
    # Both conditions are checked against Redis below.
    row_filter = replace(where, tags=(), with_hidden=True)
    matches: list[MemoryEntry] = []
    wanted = max(limit + 1, calls.PAGE)  # The extra entry shows whether another page follows.
    while len(matches) <= limit:
        in_redis = _read_from_redis(engine, where, after, wanted)
        rows = cold.page(after, wanted, row_filter)
        by_id = {stored.entry.id: stored.entry for stored in read_stored(rows)} | in_redis
        ids = sorted({*in_redis, *(row.id for row in rows)})[:wanted]
        for batch in chunks([by_id[entry_id] for entry_id in ids if entry_id in by_id], calls.PAGE):
            valid = engine.run(calls.use(batch, len(batch), count=False, superseded=True))
            matches += (entry for entry in valid if where.accepts(entry))
        if len(ids) < wanted:
            break
        after = ids[-1]
    next_cursor = matches[limit - 1].id if len(matches) > limit else None
    return MemoryPage(matches[:limit], next_cursor)


def _read_from_redis(
    engine: Engine, where: RowFilter, after: str, wanted: int
) -> dict[str, MemoryEntry]:
    entries: dict[str, MemoryEntry] = {}
    cursor = after.encode()
    while True:
        cursor, states = engine.run(list_states(cursor))
        ids = [entry.id for entry, _ in states if where.accepts(entry)]
        while ids and len(entries) < wanted:
            amount, page = engine.run(calls.read_page(ids))
            del ids[:amount]
            entries.update((stored.entry.id, stored.entry) for stored in page)
        if not cursor or len(entries) >= wanted:
            return entries


def read_counts(
    engine: Engine, wanted: str | None, caller: MemoryCaller
) -> dict[str, dict[str, int]]:
    """Counts the entries that a caller may read, by namespace, scope, type and tier."""
    key = memory_keys.memory_counts(keys.root(engine.namespace, calls.SHARD))
    stored = scan_pairs(engine, calls.SHARD, "HSCAN", key)
    totals = {name: Counter[str]() for name in ("namespace", "scope", "type", "tier")}

    def read(group: str, count: str) -> tuple[dict[str, str], int]:
        return dict(zip(totals, group.split(" "), strict=True)), read_int(count, 0)

    for group, count in read_each("memory counter", read, stored.items()):
        if wanted in (None, group["namespace"]) and caller.may_read(group["scope"]):
            for name, value in group.items():
                totals[name][value] += count
    return {name: dict(sorted(counter.items())) for name, counter in totals.items()}
