"""Reads a plan, to keep its state as an entry of the memory, and forgets the oldest of those."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final

from coordq.base.untrusted_data import count_or_zero
from coordq.coordination.memory.calls import SHARD, forget
from coordq.coordination.memory.keys import memory_plan_snapshots
from coordq.coordination.memory.model import MemoryEntry, new_entry
from coordq.coordination.memory.tiers.calls import tier_status
from coordq.coordination.memory.work_history.model import SNAPSHOT_NAMESPACE, snapshot_tag
from coordq.coordination.memory.work_history.task_entries import storable
from coordq.coordination.plans.replication import storage
from coordq.coordination.plans.replication.stored_plan import first_cursor, new_replica
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine

ITEMS_BYTES_MAX: Final = 256_000
KEPT_PER_PLAN: Final = 24
KEPT_MAX: Final = 1000
KEPT_BYTES: Final = 16 * 1024 * 1024
MEMORY_SHARE: Final = 0.25
"""Of the bytes that the memory may use in a Redis with maxmemory, snapshots get at most this."""
_ENTRY_BYTES: Final = 1500
"""What Redis needs for an entry beside its data, roughly."""


async def read_plan_entry(engine: AsyncEngine, name: str) -> Callable[[], MemoryEntry]:
    """Reads a plan. Returns a function that makes its entry, which may take a second."""
    stored = await storage.load(engine, first_cursor(name, engine.shards))

    def make_entry() -> MemoryEntry:
        replica = new_replica("reader", stored.snapshot)
        replica.merge(stored.deltas)
        items: dict[str, Any] = {}
        statuses, size = Counter[str](), 0
        for item in replica.plan:
            statuses[item.status] += 1
            if size < ITEMS_BYTES_MAX:
                fields = {one: getattr(item, one) for one in ("status", "assignee", "progress")}
                items[item.id] = {"title": storable(item.title[:200]), **fields}
                size += len(json.dumps([item.id, items[item.id]]))
        summary = ", ".join(f"{count} {status}" for status, count in statuses.most_common(10))
        at = stored.cursor
        return new_entry(
            storable(f"Plan {name}: {summary or 'no items'}"),
            importance=0.3,
            tags=[snapshot_tag(name)],
            namespace=SNAPSHOT_NAMESPACE,
            data={
                "plan": name,
                "position": f"{at.id} {at.generation} {at.position}",
                "items": items,
                "left_out": statuses.total() - len(items),
            },
        )

    return make_entry


async def prune_plan_entries(engine: AsyncEngine, entry: MemoryEntry) -> None:
    """Records a snapshot that was just stored, and forgets those that no longer fit.

    The latest snapshot of each plan is forgotten last. Several callers may do this at once.
    """
    key = memory_plan_snapshots(keys.root(engine.namespace, SHARD))
    status = await engine.run(tier_status())
    size = len(json.dumps(entry.data)) + _ENTRY_BYTES
    new = f"{entry.id} {entry.data['plan']} {size}".encode()
    last = await engine.execute(SHARD, "ZRANGE", key, -1, -1, "WITHSCORES")
    await engine.execute(SHARD, "ZADD", key, float(last[1]) + 1 if last else 0, new)
    rows = await engine.execute(SHARD, "ZREVRANGE", key, 0, 2 * KEPT_MAX)
    room = min(KEPT_BYTES, MEMORY_SHARE * status.limit_bytes or KEPT_BYTES)
    for row in _surplus(rows, room):
        await engine.run(forget(row.partition(b" ")[0].decode(errors="replace")))
        await engine.execute(SHARD, "ZREM", key, row)


def _surplus(rows: list[bytes], room: float) -> Iterator[bytes]:
    """The snapshots to forget. rows: the latest first, which always stays. room: in bytes."""
    newer, ranked = Counter[bytes](), []
    for row in rows:
        plan, _, size = row.partition(b" ")[2].partition(b" ")
        if newer[plan] < KEPT_PER_PLAN:
            ranked.append((newer[plan], count_or_zero(size), row))
        else:
            yield row
        newer[plan] += 1
    for kept, (_, size_bytes, row) in enumerate(sorted(ranked, key=lambda one: one[0])):
        room -= size_bytes
        if kept and (room < 0 or kept >= KEPT_MAX):
            yield row
