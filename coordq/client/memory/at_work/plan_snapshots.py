"""Keeps the state of a plan as an entry, which outlives the plan and its trimmed history."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from coordq.client.memory.at_work.task_entries import storable
from coordq.client.operations.operation import Operation
from coordq.names import check_name
from coordq.state.memory.entry import MemoryEntry, new_entry

NAMESPACE: Final = "plan-snapshots"
"""Of the memory, so that snapshots do not crowd other searches."""
ITEMS_BYTES_MAX: Final = 256_000


def tag_of(plan: str) -> str:
    """Returns the tag of a plan's snapshots. Raises InvalidInput (invalid-name)."""
    return f"plan:{check_name('plan', plan)}"


def load(namespace: str, shards: int, name: str) -> Operation[Callable[[], MemoryEntry]]:
    """Reads a plan. Returns a function that makes its entry, which may take a second."""
    from coordq.client.plans import operations

    stored = yield from operations.load(namespace, operations.first_cursor(name, shards))

    def make_entry() -> MemoryEntry:
        replica = operations.new_replica("reader", stored.snapshot)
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
            tags=[tag_of(name)],
            namespace=NAMESPACE,
            data={
                "plan": name,
                "position": f"{at.id} {at.generation} {at.position}",
                "items": items,
                "left_out": statuses.total() - len(items),
            },
        )

    return make_entry
