# Generated from ../storage.py by scripts/generate: do not edit.
"""Operations on stored plans that need no background work."""

from __future__ import annotations

from typing import Final

from coordq.base.untrusted_data import count_or_zero, read_each
from coordq.coordination.plans import calls
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.calls import PlanCursor, PlanInfo, PlanOptions
from coordq.coordination.plans.model import PlanConflict, plan_not_found
from coordq.coordination.plans.replication.stored_plan import StoredPlan, read_conflict
from coordq.engine import keys
from coordq.engine.codes import PLANS
from coordq.engine.sync_engine import Engine
from coordq.errors import UnrecognizedData

CHUNK_BYTES: Final = 256 * 1024


def load(engine: Engine, cursor: PlanCursor) -> StoredPlan:
    """Reads a plan's snapshot and all later edits, in pages.

    Raises NotFound (plan-not-found) or UnrecognizedData.
    """
    cursor = PlanCursor(cursor.name, cursor.shard, cursor.id)
    snapshot: bytes | None = None
    deltas: list[bytes] = []
    while True:
        page = engine.run(calls.exchange(cursor))
        cursor = page.cursor
        if page.status in ("deleted", "missing"):
            raise plan_not_found(cursor.name)
        if page.status != "read":
            snapshot = _read_snapshot(engine, cursor)
            deltas = []
        deltas += page.deltas
        if snapshot is None or len(snapshot) == cursor.snapshot_bytes:
            if cursor.is_at_end:
                return StoredPlan(cursor, snapshot, deltas)
        # Part of the snapshot is missing. That is normal if another replica has just replaced the
        # snapshot, but the status "read" means that it was not replaced. So it must be damaged.
        elif page.status == "read":
            raise UnrecognizedData(
                f"The snapshot of plan {cursor.name!r} is incomplete. Call `trim()` on a replica "
                "that is still open, or delete the plan."
            )


def read_after(engine: Engine, cursor: PlanCursor) -> calls.DeltaPage | None:
    """Reads all deltas after a cursor.

    Returns None if the plan has been trimmed, deleted or replaced, or if Redis has lost edits.
    """
    deltas: list[bytes] = []
    while True:
        page = engine.run(calls.exchange(cursor))
        if page.status != "read" or page.cursor.id != cursor.id:
            return None
        cursor = page.cursor
        deltas += page.deltas
        if cursor.is_at_end:
            return calls.DeltaPage("read", cursor, deltas)


def read_options(engine: Engine, cursor: PlanCursor) -> PlanOptions:
    """Reads a plan's options. It uses no script, so it also works for a read-only Redis user."""
    key = plan_keys.plan(keys.root(engine.namespace, cursor.shard), cursor.name)
    fields = ("trim_after", "window", "retention", "tenant", "job")
    *numbers, tenant, job = engine.execute_text(cursor.shard, "HMGET", key, *fields)
    trim_after, window_ms, retention_ms = map(count_or_zero, numbers)
    return PlanOptions(trim_after, window_ms, retention_ms, tenant or "", job or "")


def read_conflicts(engine: Engine, cursor: PlanCursor) -> list[PlanConflict]:
    """Reads the conflicts that replicas have reported, oldest first."""
    key = plan_keys.plan_conflicts(keys.root(engine.namespace, cursor.shard), cursor.name)
    texts = engine.execute(cursor.shard, "LRANGE", key, -PLANS.CONFLICTS_KEPT, -1)
    return read_each("conflict", read_conflict, zip(texts))


def _read_snapshot(engine: Engine, cursor: PlanCursor) -> bytes | None:
    if not cursor.snapshot_id:
        return None
    key = plan_keys.plan_snapshot(keys.root(engine.namespace, cursor.shard), cursor.snapshot_id)
    chunks: list[bytes] = []
    while chunk := engine.execute(cursor.shard, "HGET", key, len(chunks)):
        chunks.append(chunk)
    return b"".join(chunks)


def store_snapshot(
    engine: Engine, cursor: PlanCursor, snapshot_id: str, snapshot: bytes, conflicts: int = 0
) -> bool:
    """Uploads a snapshot in chunks. Returns whether it has become the plan's current snapshot.

    `conflicts` is the number of conflicts that the caller has stored in Redis. If a failover has
    lost some of them, Redis rejects the snapshot. The caller must then store the conflicts again.
    """
    starts = range(0, len(snapshot), CHUNK_BYTES)
    for number, start in enumerate(starts):
        chunk = snapshot[start : start + CHUNK_BYTES]
        if not engine.run(calls.stage_chunk(cursor, snapshot_id, number, chunk)):
            break
    finish = calls.finish_trim(cursor, snapshot_id, len(starts), len(snapshot), conflicts)
    return engine.run(finish)


def list_plans(engine: Engine) -> list[PlanInfo]:
    """Returns all plans, sorted by name."""
    plans: list[PlanInfo] = []
    for shard in range(engine.shards):
        page = engine.run(calls.list_page(shard, ""))
        plans += page
        while len(page) == calls.LIST_PAGE:
            page = engine.run(calls.list_page(shard, page[-1].name))
            plans += page
    return sorted(plans, key=lambda plan: plan.name)
