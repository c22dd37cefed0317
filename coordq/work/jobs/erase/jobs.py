"""Erases what is stored for jobs as a whole, which may outlive all their tasks."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import re
from collections.abc import Mapping

from coordq.base.json_fields import parse_object
from coordq.engine.call import as_dict, as_text
from coordq.engine.codes import OPTION
from coordq.work.jobs import calls
from coordq.work.jobs.erase.erasure import AsyncEraser, AsyncErasure
from coordq.work.jobs.erase.model import REASON


class AsyncJobEraser(AsyncEraser):
    """Erases streams, bills and cancel reasons. A job's cost stays in its tenant's sums."""

    def __init__(self, erasure: AsyncErasure) -> None:
        super().__init__(erasure)
        self._tenant_of: dict[tuple[int, str], str | None] = {}
        """Caches the tenant of each key."""

    async def find(self) -> None:
        """Reads whose each key is."""
        erasure = self.erasure
        self._bills: list[tuple[int, str]] = []
        self._logs: list[tuple[int, str]] = []
        self._log_entries: list[tuple[int, str, str]] = []
        self._cancelled_jobs: set[str] = set()
        for shard, key in erasure.keys("bill:"):
            name = key.removeprefix("bill:")
            if self.owner.tenant and (shard, key) not in self._tenant_of:
                tenant = await erasure.command(shard, "HGET", key, "tenant")
                self._tenant_of[shard, key] = as_text(tenant)
            if self.owner.has(self._tenant_of.get((shard, key)), name):
                self._bills.append((shard, name))
                erasure.ids |= {name} - erasure.shared_flows
        for shard, key in erasure.keys("job-log:"):
            await self._find_in_log(shard, key)
        for shard, key in erasure.keys("job-cancelled:"):
            job_id = key.partition(":")[2]
            if (
                job_id in erasure.ids
                and as_text(await erasure.command(shard, "GET", key)) != REASON
            ):
                self._cancelled_jobs.add(job_id)
        erasure.note("bills", (name for _, name in self._bills))
        erasure.note("streams", (job_id for _, job_id in self._logs))
        erasure.note("traces", [*self._cancelled_jobs, *self._log_entries])

    async def _find_in_log(self, shard: int, key: str) -> None:
        erasure = self.erasure
        job_id = key.removeprefix("job-log:")
        if self.owner.tenant and job_id in erasure.shared_flows:
            async for entry_id, fields in erasure.entries(shard, key):
                if _tenant_in(fields) == self.owner.tenant:
                    self._log_entries.append((shard, key, entry_id))
            return
        if self.owner.tenant and (shard, key) not in self._tenant_of:
            first = await erasure.command(shard, "XRANGE", key, "-", "+", "COUNT", 1)
            self._tenant_of[shard, key] = _tenant_in(as_dict(as_text(first[0][1])) if first else {})
        if job_id in erasure.ids or self.owner.has(self._tenant_of.get((shard, key)), job_id):
            erasure.ids.add(job_id)
            self._logs.append((shard, job_id))

    async def delete(self) -> None:
        """Deletes the keys. A job stays cancelled, so that its late messages are dropped."""
        for job_id in self._cancelled_jobs:
            await self.engine.run(calls.cancel_job(job_id, REASON))
        for shard, name in self._bills:
            await self.engine.run(calls.delete_bill(shard, name))
        for shard, key, entry_id in self._log_entries:
            await self.erasure.command(shard, "XDEL", key, entry_id)
        for shard, job_id in self._logs:
            await self.erasure.command(shard, "ZREM", "job-logs", job_id)
            await self.erasure.command(shard, "UNLINK", f"job-log:{job_id}")


def _tenant_in(fields: Mapping[str, str]) -> str | None:
    """Returns the tenant of an entry of a job's log, which lua/jobs/lib/log.lua describes."""
    about, _, header, *_ = [*fields.get("about", "").split("\n", 3), "", ""]
    tenant = re.search(rf" {OPTION.TENANT}=(\S+)", about)
    return tenant[1] if tenant else parse_object(header).get("e")
