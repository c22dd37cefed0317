# Generated from ../audit_dependencies.py by scripts/generate_sync_client.py: do not edit.
"""Finds tasks that wait for nothing, in two passes over the dependencies of a shard.

The first pass is part of the audit. It finds suspects: waiting tasks without an unfinished
predecessor. There are hardly ever any; only then a second pass collects all predecessors of just
these, for the Lua script `work/repair_inconsistency` to check in one step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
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

    def __init__(self, root: str, command: Callable[..., Any]) -> None:
        self._root = root
        self._command = command
        self._scan = WaitGraphScan()

    def begin(self) -> list[Suspect]:
        """Reads which ended tasks are notifying their dependents now. Returns them as suspects."""
        propagating: list[bytes] = self._command("HKEYS", keys.edge_progress(self._root))
        self._scan = WaitGraphScan({one.decode(errors="replace") for one in propagating})
        return [("ripple", one) for one in sorted(self._scan.notifying)]

    def read(self, ids: Sequence[str], records: Sequence[bytes | None]) -> None:
        """Reads a page of task records."""
        self._scan.read(ids, records)

    def lists(self, parents: Sequence[str]) -> list[Suspect]:
        """Reads the dependency lists of some tasks. Returns the lists that belong to none."""
        orphaned: list[Suspect] = []
        for some in chunks(parents):
            records = self._records(some)
            for parent, record in zip(some, records, strict=True):
                will_notify = self._will_notify(parent, record)
                if will_notify:
                    self._read_list(parent, lambda _, edges: self._scan.add_edges(edges))
                elif will_notify is None:
                    orphaned.append(("children", parent))
        return orphaned

    def suspects(self) -> list[Suspect]:
        """Returns tasks that wait for nothing, each with all its predecessors."""
        waiting: list[str] = []
        for some in chunks(self._scan.suspects()):
            records = self._records(some)
            waiting += [
                task_id
                for task_id, record in zip(some, records, strict=True)
                if record is not None and state_and_version(record) == self._scan.waiting[task_id]
            ]
        if not waiting:
            return []
        predecessors = DependencyEdges({task_id: set() for task_id in waiting})
        self._read_all(predecessors)
        found: list[Suspect] = []
        for task_id in waiting:
            edges = self._command("HGET", keys.pending_parents(self._root, task_id), "of")
            found.append(("orphan", predecessors.subject(task_id, edges)))
        return found

    def _read_all(self, predecessors: DependencyEdges) -> None:
        """Reads all dependencies of the shard."""
        cursor = "0"
        while True:
            words = ("SCAN", cursor, "MATCH", f"{self._root}*", "COUNT", PAGE)
            after, names = self._command(*words)
            page = sort_keys(self._root, names)
            for ids in chunks(page.tasks):
                records = self._records(ids)
                for task_id, record in zip(ids, records, strict=True):
                    predecessors.read(task_id, () if record is None else children_in(record))
            for parent in page.indexes.get("children", ()):
                self._read_list(parent, predecessors.add_edges)
            cursor = after.decode()
            if cursor == "0":
                return

    def _will_notify(self, parent: str, record: bytes | None) -> bool | None:
        """Returns whether a task or flow has yet to notify its dependents.

        None: there is no such task.
        """
        if parent in self._scan.notifying:
            return True
        if record is not None:
            return may_notify_children(record)
        key = keys.flow(self._root, parent)
        if self._command("TYPE", key) not in {b"hash", "hash"}:
            return None
        state = self._command("HGET", key, "state")
        return None if state is None else state in {b"building", b"staged"}

    def _read_list(self, parent: str, read: EdgeReader) -> None:
        """Reads all entries of a dependency list."""
        first = 0
        while True:
            words = ("LRANGE", keys.children(self._root, parent), first, first + PAGE - 1)
            edges: list[bytes] = self._command(*words)
            read(parent, edges)
            first += PAGE
            if len(edges) < PAGE:
                return

    def _records(self, ids: Sequence[str]) -> list[bytes | None]:
        if not ids:
            return []
        words = ("MGET", *(keys.task(self._root, one) for one in ids))
        return self._command(*words)  # type: ignore[no-any-return]
