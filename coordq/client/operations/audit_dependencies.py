"""Finds tasks that wait for nothing, in two passes over the dependencies of a shard.

The first pass is part of the audit. It finds suspects: waiting tasks without an unfinished
predecessor. There are hardly ever any; only then a second pass collects all predecessors of just
these, for the Lua script `work/repair_inconsistency` to check in one step.
"""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from coordq.engine import keys
from coordq.engine.call import chunks
from coordq.work.audit.checks import Suspect, sort_keys
from coordq.work.audit.dependencies import (
    DependencyEdges,
    WaitGraphScan,
    children_in,
    may_notify_children,
    state_and_version,
)

PAGE: Final = 500

EdgeReader = Callable[[str, Sequence[bytes]], None]
"""Takes some edges of a task."""


class DependencyAudit:
    """The dependencies of one shard."""

    def __init__(self, root: str, command: Callable[..., Awaitable[Any]]) -> None:
        self._root = root
        self._command = command
        self._scan = WaitGraphScan()

    async def begin(self) -> list[Suspect]:
        """Reads which ended tasks are notifying their dependents now. Returns them as suspects."""
        propagating: list[bytes] = await self._command("HKEYS", keys.edge_progress(self._root))
        self._scan = WaitGraphScan({one.decode(errors="replace") for one in propagating})
        return [("ripple", one) for one in sorted(self._scan.notifying)]

    def read(self, ids: Sequence[str], records: Sequence[bytes | None]) -> None:
        """Reads a page of task records."""
        self._scan.read(ids, records)

    async def lists(self, parents: Sequence[str]) -> list[Suspect]:
        """Reads the dependency lists of some tasks. Returns the lists that belong to none."""
        orphaned: list[Suspect] = []
        for some in chunks(parents):
            records = await self._records(some)
            for parent, record in zip(some, records, strict=True):
                will_notify = await self._will_notify(parent, record)
                if will_notify:
                    await self._read_list(parent, lambda _, edges: self._scan.add_edges(edges))
                elif will_notify is None:
                    orphaned.append(("children", parent))
        return orphaned

    async def suspects(self) -> list[Suspect]:
        """Returns tasks that wait for nothing, each with all its predecessors."""
        waiting: list[str] = []
        for some in chunks(self._scan.suspects()):
            records = await self._records(some)
            waiting += [
                task_id
                for task_id, record in zip(some, records, strict=True)
                if record is not None and state_and_version(record) == self._scan.waiting[task_id]
            ]
        if not waiting:
            return []
        predecessors = DependencyEdges({task_id: set() for task_id in waiting})
        await self._read_all(predecessors)
        found: list[Suspect] = []
        for task_id in waiting:
            edges = await self._command("HGET", keys.pending_parents(self._root, task_id), "of")
            found.append(("orphan", predecessors.subject(task_id, edges)))
        return found

    async def _read_all(self, predecessors: DependencyEdges) -> None:
        """Reads all dependencies of the shard."""
        cursor = "0"
        while True:
            words = ("SCAN", cursor, "MATCH", f"{self._root}*", "COUNT", PAGE)
            after, names = await self._command(*words)
            page = sort_keys(self._root, names)
            for ids in chunks(page.tasks):
                records = await self._records(ids)
                for task_id, record in zip(ids, records, strict=True):
                    predecessors.read(task_id, () if record is None else children_in(record))
            for parent in page.indexes.get("children", ()):
                await self._read_list(parent, predecessors.add_edges)
            cursor = after.decode()
            if cursor == "0":
                return

    async def _will_notify(self, parent: str, record: bytes | None) -> bool | None:
        """Returns whether a task or flow has yet to notify its dependents.

        None: there is no such task.
        """
        if parent in self._scan.notifying:
            return True
        if record is not None:
            return may_notify_children(record)
        key = keys.flow(self._root, parent)
        if await self._command("TYPE", key) not in {b"hash", "hash"}:
            return None
        state = await self._command("HGET", key, "state")
        return None if state is None else state in {b"building", b"staged"}

    async def _read_list(self, parent: str, read: EdgeReader) -> None:
        """Reads all entries of a dependency list."""
        first = 0
        while True:
            words = ("LRANGE", keys.children(self._root, parent), first, first + PAGE - 1)
            edges: list[bytes] = await self._command(*words)
            read(parent, edges)
            first += PAGE
            if len(edges) < PAGE:
                return

    async def _records(self, ids: Sequence[str]) -> list[bytes | None]:
        if not ids:
            return []
        words = ("MGET", *(keys.task(self._root, one) for one in ids))
        return await self._command(*words)  # type: ignore[no-any-return]
