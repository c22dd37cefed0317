"""Forgets entries in Redis and in the cold store."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Mapping, Sequence

from coordq.base.untrusted_data import read_each
from coordq.coordination.memory import calls
from coordq.coordination.memory import keys as memory_keys
from coordq.coordination.memory.scopes import with_inner_scopes
from coordq.coordination.memory.stores.model import RowFilter
from coordq.coordination.memory.tiers.calls import entry_from_state
from coordq.coordination.memory.tiers.cold_tier import STORE_ERRORS, ColdTier
from coordq.coordination.memory.work_history import task_summaries
from coordq.coordination.memory.work_history.model import TASK_EVENT_TAG
from coordq.coordination.memory.work_history.recorder_settings import forget_summary
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.scan import scan_pairs
from coordq.errors import suppress_errors


class MemoryEraser:
    """Implements `client.memory.forget` and `forget_scope`, which document the errors."""

    def __init__(self, engine: AsyncEngine, cold: ColdTier) -> None:
        self._engine = engine
        self._cold = cold

    async def forget_task(self, task_id: str) -> bool:
        """Removes a task's outcome from `memory.past_work`. Returns whether it was there."""
        ended = await task_summaries.ended_version(self._engine, task_id)
        return await self._engine.run(forget_summary(task_id, ended))

    async def forget_entries(self, ids: Sequence[str]) -> bool:
        """Forgets one or more entries with their earlier versions. Returns whether any existed."""
        any_existed = False
        versions = []
        for entry_id in ids:
            await self._forget_outcome(entry_id)
            call = calls.forget(entry_id)
            existed, version = await self._engine.run(call)
            # One call removes only some of the entry's earlier versions, and returns -1 if any
            # remain. Repeat until all are gone.
            while existed < 0:
                existed, version = await self._engine.run(call)
            any_existed |= bool(existed)
            versions.append(version)
        await self._cold.forget(since_us=versions[0])
        return any_existed

    async def forget_scope(self, namespace: str, scope: str) -> int:
        """Forgets a scope's entries in Redis, and then any rows that remain in the cold store."""
        key = memory_keys.memory_known(keys.root(self._engine.namespace, calls.SHARD))
        states = await scan_pairs(self._engine, calls.SHARD, "HSCAN", key)
        where = RowFilter(namespace=namespace, scopes=with_inner_scopes(scope), with_hidden=True)
        after = ""
        if ids := await self._cold.blocking(_with_earlier_versions, states, where):
            await self.forget_entries(ids)
        while rows := await self._cold.page(after, calls.PAGE, where):
            await self.forget_entries([row.id for row in rows])
            ids = ids + [row.id for row in rows]
            after = rows[-1].id
        return len(set(ids))

    async def _forget_outcome(self, entry_id: str) -> None:
        """If the entry records a task's outcome, also removes that task from `past_work`."""
        known = await self._cold.states([entry_id.encode()])
        if not known or TASK_EVENT_TAG not in known[0].tags:
            return
        data: Mapping[str, object] = {}
        with suppress_errors("memory-entry-not-found", *STORE_ERRORS):  # The store may be down.
            data = (await self._cold.get(entry_id)).data
        task_id = str(data.get("task_id"))
        version = data.get("version")
        if data.get("event") in task_summaries.OUTCOMES and isinstance(version, int):
            await self._engine.run(forget_summary(task_id, version))


def _with_earlier_versions(states: Mapping[str, str], where: RowFilter) -> list[str]:
    entries = read_each("memory entry", entry_from_state, states.items())
    ids = {entry.id for entry in entries if where.accepts(entry)}
    while earlier := {entry.id for entry in entries if entry.superseded_by in ids} - ids:
        ids |= earlier
    return list(ids)
