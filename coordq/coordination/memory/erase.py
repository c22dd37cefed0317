"""The memory's part of erasing a job or a tenant; see `work/jobs/erase/erasure.py`."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import re

from coordq.base.untrusted_data import read_each
from coordq.coordination.memory import calls
from coordq.coordination.memory.eraser import MemoryEraser
from coordq.coordination.memory.model import MemoryEntry
from coordq.coordination.memory.scopes import in_tenant, tenant_of, with_inner_scopes
from coordq.coordination.memory.stores.model import RowFilter
from coordq.coordination.memory.tiers.calls import entry_from_state
from coordq.coordination.memory.tiers.cold_tier import STORE_ERRORS, ColdTier
from coordq.coordination.memory.work_history.model import REFINED_TAG, TASK_EVENT_TAG
from coordq.coordination.memory.work_history.recorder_settings import forget_summary
from coordq.coordination.memory.work_history.task_summaries import read_summaries
from coordq.engine.call import SMALL_PAGE, chunks
from coordq.engine.codes import END_NOTICE
from coordq.errors import NotFound
from coordq.work.jobs.erase.erasure import AsyncEraser, AsyncErasure
from coordq.work.tasks.events.model import UNKNOWN_TENANT


class AsyncEntryEraser(AsyncEraser):
    """Erases a tenant's memories, and what the work history says about the owner's tasks."""

    def __init__(self, erasure: AsyncErasure) -> None:
        super().__init__(erasure)
        self._cold: ColdTier = self.client.memory._cold  # noqa: SLF001 - the client closes it
        self._task_of: dict[str, str] = {}
        """Caches the task that each entry of the work history is about."""

    async def find(self) -> None:
        """Reads the states of all entries, and the tenant's rows in the cold store."""
        states = await self.erasure.pairs(calls.SHARD, "HSCAN", "memory:known")
        entries = read_each("memory entry", entry_from_state, states.items())
        self._entries = {entry.id for entry in entries if await self._is_owned(entry)}
        if self.owner.tenant:
            await self._find_rows()
        self._summaries = {
            (summary.id, summary.data["version"])
            for summary in await read_summaries(self.engine)
            if summary.id in self.erasure.ids or self.owner.has(tenant_of(summary.scope), "")
        }
        self.erasure.note("memories", self._entries | self._summaries)

    async def _is_owned(self, entry: MemoryEntry) -> bool:
        tenant = tenant_of(entry.scope)
        if self.owner.tenant and tenant not in {"", UNKNOWN_TENANT}:
            return tenant == self.owner.tenant
        if TASK_EVENT_TAG not in entry.tags and REFINED_TAG not in entry.tags:
            return False
        if entry.id not in self._task_of:
            try:
                self._task_of[entry.id] = _task_of(await self._cold.get(entry.id))
            except STORE_ERRORS as error:
                self._report(error)
            except NotFound:
                return False
        return self._task_of.setdefault(entry.id, "") in self.erasure.ids

    async def _find_rows(self) -> None:
        """Finds the rows that Redis no longer knows, such as those that an earlier erase left."""
        where = RowFilter(scopes=with_inner_scopes(in_tenant(self.owner.tenant)), with_hidden=True)
        after = ""
        try:
            while rows := await self._cold.page(after, calls.PAGE, where):
                self._entries.update(row.id for row in rows)
                after = rows[-1].id
        except STORE_ERRORS as error:
            self._report(error)

    def _report(self, error: Exception) -> None:
        self.erasure.problems.add(f"Memories may be left in the cold store. {error}")

    async def delete(self) -> None:
        """Forgets the entries in all tiers."""
        for task_id, version in self._summaries:
            await self.engine.run(forget_summary(task_id, version))
        for page in chunks(self._entries, SMALL_PAGE):
            await MemoryEraser(self.engine, self._cold).forget_entries(page)


def _task_of(entry: MemoryEntry) -> str:
    """Returns the ID of the task whose text an entry of the work history has."""
    is_notice = entry.data.get("task") == END_NOTICE.NAME
    if is_notice and (ended := re.search(r'"task": "(\w+)"', entry.content)):
        return ended[1]  # The arguments of an end notice have the outcome of another task.
    return str(entry.data.get("task_id"))
