"""Finds waiting tasks that nothing will ever start, since no unfinished task is before them.

Works on records and lists of edges that were read before. lua/lib/edge_rules.lua describes edges;
`work/repair_inconsistency` checks each suspect again, as kind `orphan`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

KNOWN_MAX: Final = 200_000
"""Tasks that are remembered, about 40 MB. With more of them there are no suspects."""
_ID: Final = 22
_CALLBACK: Final = re.compile(rb".*\n.* E=[sf]")
"""The record of a callback, which waits for its flow and has no parents."""


def children_in(record: bytes) -> Iterator[str]:
    """The children in a record: those of its edges, and its fallback task."""
    spec = record.partition(b"\n")[2].partition(b"\n")[0]
    for option in spec.split(b" ")[2:]:
        if option.startswith(b"e="):
            yield from _children(option[2:].split(b","))
        elif option.startswith(b"k="):
            yield option[2:].decode(errors="replace")


def _children(edges: Iterable[bytes]) -> Iterator[str]:
    return (edge[:_ID].decode(errors="replace") for edge in edges)


def may_notify_children(record: bytes) -> bool:
    """Whether a task has not ended yet, or its fallback may have taken its place."""
    return record[:1] not in b"sfc" or b" k=" in record.split(b"\n", 2)[1]


@dataclass(slots=True)
class WaitGraphScan:
    """Which tasks wait, and which have an unfinished parent, after a scan of all records."""

    notifying: Collection[str] = ()
    """Tasks that have ended, and are notifying their children right now."""
    waiting: dict[str, bytes] = field(default_factory=dict)
    """Id -> state and version."""
    with_parent: set[str] = field(default_factory=set)
    """Tasks that an unfinished parent will notify."""

    def read(self, ids: Sequence[str], records: Sequence[bytes | None]) -> None:
        """Add a page of records."""
        for task_id, record in zip(ids, records, strict=True):
            if record is None or record.count(b"\n") < 2:  # noqa: PLR2004 - not written by coordq
                continue
            if record.startswith(b"w") and not _CALLBACK.match(record):
                self.waiting[task_id] = state_and_version(record)
            if task_id in self.notifying or may_notify_children(record):
                self.with_parent.update(children_in(record))

    def add_edges(self, edges: Iterable[bytes]) -> None:
        """Add edges of an unfinished task that are stored apart from its record."""
        self.with_parent.update(_children(edges))

    def suspects(self) -> list[str]:
        """Tasks that wait without an unfinished parent."""
        if len(self.waiting) + len(self.with_parent) > KNOWN_MAX:
            return []
        return [task_id for task_id in self.waiting if task_id not in self.with_parent]


def state_and_version(record: bytes) -> bytes:
    """State and version of a record; equal as long as nothing happens to the task."""
    return record.split(b"\n", 1)[0].split(b" ", 1)[0]


@dataclass(slots=True)
class DependencyEdges:
    """All parents of some tasks."""

    parents: dict[str, set[str]]
    """Task -> its parents."""

    def read(self, parent: str, children: Iterable[str]) -> None:
        """Add edges of `parent`."""
        for child in children:
            if child in self.parents:
                self.parents[child].add(parent)

    def add_edges(self, parent: str, edges: Iterable[bytes]) -> None:
        """Add edges of `parent` as a LIST holds them."""
        self.read(parent, _children(edges))

    def subject(self, task_id: str, edges: bytes | None) -> str:
        """The suspect as `work/repair_inconsistency` takes it.

        edges: how many parents its HASH pending-parents counts.
        """
        amount = (edges or b"0").decode(errors="replace")
        return f"{task_id} {amount} {','.join(sorted(self.parents[task_id]))}"
