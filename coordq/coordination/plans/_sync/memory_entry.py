# Generated from ../memory_entry.py by scripts/generate: do not edit.
"""Stores summaries of plans as memory entries, and prunes the oldest summaries.

Here a *snapshot* is such an entry: a summary of a plan's items at one time. It is not the snapshot
from which replicas load a plan. The leader takes snapshots regularly, and `memory.snapshot_plan`
takes one on request. Both call `read_plan_entry`, store the entry, and then call
`prune_plan_entries`.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from coordq.coordination.memory.calls import SHARD, forget
from coordq.coordination.memory.model import MemoryEntry, new_entry
from coordq.coordination.memory.scopes import in_tenant
from coordq.coordination.memory.tiers.calls import tier_status
from coordq.coordination.memory.work_history.model import SNAPSHOT_NAMESPACE, snapshot_tag
from coordq.coordination.memory.work_history.task_entries import storable
from coordq.coordination.plans._sync.plan_copy import read_copy
from coordq.coordination.plans.tasks._sync.driver_handover import last_driver
from coordq.engine.call import NamedArguments, as_text, named_call
from coordq.engine.sync_engine import Engine

ITEMS_BYTES_MAX: Final = 256_000
KEPT_PER_PLAN: Final = 24
KEPT_MAX: Final = 1000
KEPT_BYTES: Final = 16 * 1024 * 1024
MEMORY_SHARE: Final = 0.25
"""The fraction of the agents' memory that plan snapshots may fill, if Redis has a maxmemory."""
_ENTRY_BYTES: Final = 1500
"""The approximate overhead of one memory entry in Redis, in bytes."""


def read_plan_entry(engine: Engine, name: str, tenant: str = "") -> Callable[[], MemoryEntry]:
    """Reads a plan, and returns a function that builds its memory entry.

    Call that function in a thread, since reading all items may take a second.

    Args:
        tenant: The owner of the entry. By default it is the tenant for which the plan has run.
    """
    plan = read_copy(engine, name)
    cursor = plan._cursor  # noqa: SLF001 - not for users
    if not tenant:
        driver = last_driver(engine, name, cursor.shard)
        tenant = driver.tenant

    def make_entry() -> MemoryEntry:
        items: dict[str, Any] = {}
        statuses = Counter[str]()
        size = 0
        for item in plan:
            statuses[item.status] += 1
            if size < ITEMS_BYTES_MAX:
                fields = {key: getattr(item, key) for key in ("status", "assignee", "progress")}
                items[item.id] = {"title": storable(item.title[:200]), **fields}
                size += len(json.dumps([item.id, items[item.id]]))
        summary = ", ".join(f"{count} {status}" for status, count in statuses.most_common(10))
        return new_entry(
            storable(f"Plan {name}: {summary or 'no items'}"),
            importance=0.3,
            tags=[snapshot_tag(name)],
            scope=in_tenant(tenant),
            namespace=SNAPSHOT_NAMESPACE,
            data={
                "plan": name,
                "position": f"{cursor.id} {cursor.generation} {cursor.position}",
                "items": items,
                "left_out": statuses.total() - len(items),
            },
        )

    return make_entry


def prune_plan_entries(engine: Engine, entry: MemoryEntry) -> None:
    """Registers a new plan summary, and deletes old summaries that exceed the limits.

    Each plan's latest summary is deleted last. Concurrent calls are safe.
    """
    status = engine.run(tier_status())
    share_bytes = int(MEMORY_SHARE * status.limit_bytes)
    room = min(KEPT_BYTES, share_bytes) if share_bytes else KEPT_BYTES
    entry_bytes = len(json.dumps(entry.data)) + _ENTRY_BYTES
    new_row = f"{entry.id} {entry.data['plan']} {entry_bytes}"
    # The script returns the snapshots that exceed the limits. Delete their memory entries, and
    # confirm the deletions in the next call. The script keeps returning unconfirmed snapshots, so
    # another caller finishes the job if this process dies.
    surplus = list[bytes]()
    while True:
        args: NamedArguments = {
            "row": new_row,
            "per_plan": KEPT_PER_PLAN,
            "kept_max": KEPT_MAX,
            "room": room,
            "forgotten": surplus,
        }
        call = named_call("plans/record_snapshot", SHARD, args, list[bytes], raw=True)
        surplus = engine.run(call)
        if not surplus:
            return
        for row in surplus:
            entry_id, _, _ = row.partition(b" ")
            engine.run(forget(as_text(entry_id)))
        new_row = ""
