# Generated from ../memory_entry.py by scripts/generate_sync_client.py: do not edit.
"""Reads a plan, to keep its state as an entry of the memory."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from coordq.coordination.memory.model import MemoryEntry, new_entry
from coordq.coordination.memory.work_history.model import SNAPSHOT_NAMESPACE, snapshot_tag
from coordq.coordination.memory.work_history.task_entries import storable
from coordq.coordination.plans.replication._sync import storage
from coordq.coordination.plans.replication.stored_plan import first_cursor, new_replica
from coordq.engine.sync_engine import Engine

ITEMS_BYTES_MAX: Final = 256_000


def read_plan_entry(engine: Engine, name: str) -> Callable[[], MemoryEntry]:
    """Reads a plan. Returns a function that makes its entry, which may take a second."""
    stored = storage.load(engine, first_cursor(name, engine.shards))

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
