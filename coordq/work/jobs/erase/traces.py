"""Erases what names only the ID of a task or job: large values, events and notifications."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from itertools import chain
from typing import Final

from coordq.base.json_fields import parse_object
from coordq.engine.call import as_text
from coordq.engine.codes import LENGTH
from coordq.errors import BlobStoreUnavailable, InvalidSetting
from coordq.work.jobs.erase.erasure import AsyncEraser
from coordq.work.jobs.erase.model import REASON
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.events.model import read_entry

_NAMED_BY_ID: Final = (
    "spawned:",
    "log:",
    "progress:",
    "rq-outcome:",
    "job-messages:",
    "permit-request:",
    "remote-request:",
    "remote-tenant:",
)
"""The keys that may be on another shard than their task, or outlive it."""
_NO_TASK: Final = "0" * LENGTH.ID


class AsyncTraceEraser(AsyncEraser):
    """Erases the data that tasks leave outside their own keys."""

    _has_blob_store = True

    async def find(self) -> None:
        """Searches the keys that all tasks share."""
        ids = self.erasure.ids
        self._blobs: list[tuple[int, str]] = []
        self._commands: list[tuple[int, str, str, tuple[str | bytes | int, ...]]] = []
        for shard in range(self.engine.shards):
            await self._find_blobs(shard)
            await self._find_events(shard, "events")
        for shard, key in self.erasure.keys("reply-list:", "script-log", "inbox:"):
            if key != "script-log-losses":
                await self._find_notifications(shard, key)
        for shard, key in self.erasure.keys(*_NAMED_BY_ID):
            if key.partition(":")[2] in ids:
                self._commands.append((shard, "UNLINK", key, ()))
        for shard, key in self.erasure.keys("permit:"):
            # A permit that does not expire is still held. The end of its task releases it.
            if key.partition(":")[2] in ids and await self.erasure.command(shard, "PTTL", key) > 0:
                self._commands.append((shard, "UNLINK", key, ()))
        self.erasure.note("large values", self._blobs)
        self.erasure.note("traces", self._commands)

    async def _find_blobs(self, shard: int) -> None:
        if not self._has_blob_store:
            return
        adopted_by = await self.erasure.pairs(shard, "HSCAN", "blob-owners")
        origins = await self.erasure.pairs(shard, "HSCAN", "blob-origins")
        for name in await self.erasure.pairs(shard, "ZSCAN", "blobs"):
            task_id = adopted_by.get(name, _NO_TASK)
            if task_id == _NO_TASK:
                task_id = name[: LENGTH.ID]
            job_id, _, tenant = origins.get(name, "").partition(" ")
            if task_id in self.erasure.ids or self.owner.has(tenant, job_id):
                self._blobs.append((shard, name))

    async def _find_events(self, shard: int, key: str) -> None:
        """Finds the entries with a text. If others share the entry, the text is theirs too."""
        async for entry_id, fields in self.erasure.entries(shard, key):
            events = list(read_entry(shard, [entry_id, [*chain(*fields.items())]]))
            has_text = events and events[0].detail and events[0].kind != "running"
            if has_text and all(event.subject in self.erasure.ids for event in events):
                self._commands.append((shard, "XDEL", key, (entry_id,)))

    async def _find_notifications(self, shard: int, key: str) -> None:
        """Finds outcomes for waiting clients, errors to be logged, and the reasons of cancels."""
        for item in await self.erasure.items(shard, key):
            fields = parse_object(item)
            if fields.get("reason") in {REASON, "lost"} and "member" in fields:
                continue  # This tells a worker to stop.
            about = fields.get("task_id") or fields.get("member") or as_text(item)
            if str(about)[: LENGTH.ID] in self.erasure.ids:
                self._commands.append((shard, "LREM", key, (1, item)))

    async def delete(self) -> None:
        """Deletes the large values, unless the store cannot be used, and everything else."""
        try:
            for shard, name in self._blobs:
                await blobs.delete(self.engine, shard, name.encode())
        except (BlobStoreUnavailable, InvalidSetting) as error:
            self._has_blob_store = False
            # The tasks are about to go, so a later erase needs another way to find these blobs.
            for shard, name in self._blobs:
                origin = f"{self.owner.job} {self.owner.tenant}"
                await self.erasure.command(shard, "HSETNX", "blob-origins", name, origin)
            self.erasure.problems.add(f"Large values are left. {error}")
        for shard, command, key, args in self._commands:
            await self.erasure.command(shard, command, key, *args)
