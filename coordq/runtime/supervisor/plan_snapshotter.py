"""Adds a snapshot of each changed plan to the agents' memory, every ten minutes."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any, ClassVar, Final

from coordq.client.memory.at_work.plan_snapshots import NAMESPACE, tag_of
from coordq.client.memory.at_work.recorder_settings import get_settings
from coordq.client.memory.at_work.task_entries import storable
from coordq.client.plans.stored_plan import first_cursor, new_replica
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import PlanNotFound
from coordq.runtime.supervisor.leader_service import LeaderService
from coordq.runtime.supervisor.term import LeadershipTerm
from coordq.state.memory.entry import MemoryEntry, new_entry
from coordq.stored_data import READ_ERRORS, count_or_zero, log_unreadable

EVERY_MS: Final = 600_000
CHECK_S: Final = 60.0
ITEMS_BYTES_MAX: Final = 256_000


class PlanSnapshotter(LeaderService):
    """Takes the snapshots. Its cursor, `plans`, is the time at which its last round began."""

    name: ClassVar[str] = "plan-snapshotter"

    async def run_once(self, term: LeadershipTerm) -> float:
        """Take the snapshots that are due; none without the extra `plans`."""
        if find_spec("loro") is None:
            return CHECK_S
        from coordq.client.plans.operations import list_plans

        settings = await term.run(get_settings())
        cursor = settings.cursors.get(b"plans", b"")
        since_ms = count_or_zero(cursor)
        if since_ms > settings.now_ms:
            since_ms = 0
        if settings.now_ms - since_ms >= EVERY_MS:
            plans = await list_plans(
                term.engine,
            )
            if changed := [plan.name for plan in plans if plan.updated_ms >= since_ms]:
                await self._take(term, changed, cursor, settings.now_ms)
        return CHECK_S

    async def _take(self, term: LeadershipTerm, plans: list[str], cursor: bytes, ms: int) -> None:
        from coordq.client.memory.at_work.recorder_settings import record

        for name in plans:
            try:
                loading = _load_plan(term.engine, name)
                entry = await asyncio.to_thread(await loading)
            except PlanNotFound:
                continue
            except READ_ERRORS as error:
                log_unreadable("plan", name, error)
                continue
            await term.run(record(term.epoch, "plans", (cursor, cursor), (), [entry]))
            self.counts["snapshots"] += 1
        await term.run(record(term.epoch, "plans", (cursor, b"%d" % ms), (), ()))


async def _load_plan(engine: AsyncEngine, name: str) -> Callable[[], MemoryEntry]:
    """Reads a plan. Returns a function that makes its entry, which may take a second."""
    from coordq.client.plans import operations

    stored = await operations.load(engine, first_cursor(name, engine.shards))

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
