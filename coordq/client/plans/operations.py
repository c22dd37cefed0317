"""Operations on stored plans that need no background work."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from coordq import clock
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.engine import keys, plan_keys
from coordq.errors import NotFound, UnrecognizedData
from coordq.names import check_name
from coordq.state.plans import calls
from coordq.state.plans.calls import PlanCursor, PlanInfo
from coordq.state.plans.records import PlanConflict
from coordq.state.plans.stored_conflicts import read_conflict
from coordq.stored_data import read_each

if TYPE_CHECKING:
    from coordq.state.plans.replica import Replica

CHUNK_BYTES: Final = 256 * 1024


@dataclass(frozen=True, slots=True)
class StoredPlan:
    """One generation of a plan, as far as the cursor."""

    cursor: PlanCursor
    snapshot: bytes | None
    deltas: list[bytes]


def first_cursor(name: str, shards: int) -> PlanCursor:
    """Returns the cursor of a replica that knows nothing. Raises InvalidInput (invalid-name)."""
    return PlanCursor(name, calls.shard_of_plan(check_name("plan", name), shards))


def load(namespace: str, at: PlanCursor) -> Operation[StoredPlan]:
    """Reads the current generation in pages. Raises NotFound (plan-not-found), UnrecognizedData."""
    at = PlanCursor(at.name, at.shard, at.id)
    snapshot: bytes | None = None
    deltas: list[bytes] = []
    while True:
        page = yield calls.exchange(at)
        at = page.cursor
        if page.verdict in ("deleted", "missing"):
            raise NotFound(
                f"There is no plan {at.name!r}. `client.plans.open` creates it.",
                code="plan-not-found",
                name=at.name,
            )
        if page.verdict != "read":
            snapshot, deltas = (yield from _read_snapshot(namespace, at)), []
        deltas += page.deltas
        if snapshot is None or len(snapshot) == at.snapshot_bytes:
            if at.is_at_end:
                return StoredPlan(at, snapshot, deltas)
        elif page.verdict == "read":  # no trim has replaced it meanwhile
            raise UnrecognizedData(
                f"The snapshot of plan {at.name!r} is incomplete. Call `trim()` on a replica "
                "that is still open, or delete the plan."
            )


def _read_snapshot(namespace: str, at: PlanCursor) -> Operation[bytes | None]:
    if not at.snapshot_id:
        return None
    key = plan_keys.plan_snapshot(keys.root(namespace, at.shard), at.snapshot_id)
    chunks: list[bytes] = []
    while chunk := (yield RedisCommand(at.shard, ("HGET", key, len(chunks)))):
        chunks.append(chunk)
    return b"".join(chunks)


def store_snapshot(at: PlanCursor, snapshot_id: str, snapshot: bytes) -> Operation[bool]:
    """Uploads a snapshot in chunks. Returns whether it has started the next generation."""
    starts = range(0, len(snapshot), CHUNK_BYTES)
    for number, start in enumerate(starts):
        chunk = snapshot[start : start + CHUNK_BYTES]
        if not (yield calls.stage_chunk(at, snapshot_id, number, chunk)):
            break
    return bool((yield calls.finish_trim(at, snapshot_id, len(starts), len(snapshot))))


def new_replica(me: str, snapshot: bytes | None = None, window_ms: int = 0) -> Replica:
    """Returns a replica with an identity of its own. Needs the extra `plans`."""
    from coordq.state.plans.replica import Replica

    return Replica(
        me=me,
        peer=secrets.randbits(63),
        now_ms=clock.redis_now_ms,
        snapshot=snapshot,
        window_ms=window_ms or None,
    )


def read_plan(namespace: str, shards: int, name: str) -> Operation[Replica]:
    """Returns a copy of a plan that neither sends nor receives. Raises like `load`."""
    stored = yield from load(namespace, first_cursor(name, shards))
    replica = new_replica("reader", stored.snapshot)
    replica.merge(stored.deltas)
    return replica


def read_conflicts(namespace: str, at: PlanCursor) -> Operation[list[PlanConflict]]:
    """Returns the stored conflicts of a plan, oldest first."""
    key = plan_keys.plan_conflicts(keys.root(namespace, at.shard), at.name)
    texts = yield RedisCommand(at.shard, ("LRANGE", key, -1000, -1))
    return read_each("conflict", read_conflict, zip(texts))


def list_plans(shards: int) -> Operation[list[PlanInfo]]:
    """Returns all plans, by name."""
    found: list[PlanInfo] = []
    for shard in range(shards):
        page = yield calls.list_page(shard, "")
        found += page
        while len(page) == calls.LIST_PAGE:
            page = yield calls.list_page(shard, page[-1].name)
            found += page
    return sorted(found, key=lambda plan: plan.name)


def delete_plan(namespace: str, shards: int, name: str) -> Operation[bool]:
    """Deletes a plan; returns whether it existed. A repeat spares a new plan of that name."""
    at = first_cursor(name, shards)
    key = plan_keys.plan(keys.root(namespace, at.shard), name)
    plan_id = yield RedisCommand(at.shard, ("HGET", key, "id"))
    yield calls.delete(replace(at, id=(plan_id or b"").decode(errors="replace")))
    return plan_id is not None
