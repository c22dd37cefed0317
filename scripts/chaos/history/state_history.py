"""What the producers did with the shared plan and the memory. Times are the monotonic clock's."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

TOTAL: Final = "total"
"""The counter that all replicas increment."""


@dataclass(frozen=True, slots=True)
class PlanSync:
    """A sync that returned: the keys `<replica>-1` to `<replica>-<rounds>` are acknowledged."""

    replica: str
    rounds: int
    began_ms: int
    ended_ms: int


@dataclass(frozen=True, slots=True)
class FinalReplica:
    """A replica that synced after all had sent their edits."""

    name: str
    began_ms: int
    ended_ms: int
    digest: str
    counters: Mapping[str, float]
    labels: Sequence[str]
    fields: Sequence[str]
    conflicts: Sequence[str]
    """The lost value of each stored conflict; no value was written twice."""
    trims: int = 0


@dataclass(slots=True, eq=False)
class MemoryCall:
    """An add, forget, get or search of one fact."""

    kind: str
    fact: str
    began_ms: int
    ended_ms: float = math.inf
    """A call that failed, or whose process died, may take effect at any later time."""
    found: int | None = None
    """How many entries it met, so 0 for an add that was new; None if that is unknown."""
    process: int = 0
    """The number of the process that made it."""


@dataclass(frozen=True, slots=True)
class FinalMemory:
    """A search for all entries, at the end."""

    entries: Sequence[tuple[str, int, str]]
    """The fact, its count of adds, and its tier."""
    began_ms: int
    ended_ms: int


@dataclass(slots=True)
class StateHistory:
    """The part of a history that is about the plan and the memory."""

    syncs: list[PlanSync] = field(default_factory=list)
    replicas: list[FinalReplica] = field(default_factory=list)
    calls: list[MemoryCall] = field(default_factory=list)
    memories: list[FinalMemory] = field(default_factory=list)
    unfinished: set[str] = field(default_factory=set)
    """The producers that began this work, and never recorded their final state."""
    entry_ids: dict[str, str] = field(default_factory=dict)
    """The id of the memory's entry, by fact."""
    _processes: int = 0

    def read(self, records: Iterable[list[str]]) -> None:
        """Reads the lines of all journals, file by file."""
        finished = set()
        for line in records:
            match line:
                case ["state-began", producer]:
                    self.unfinished.add(producer)
                    self._processes += 1
                case ["state-finished", producer]:
                    finished.add(producer)
                case ["plan-synced", replica, rounds, began, ms]:
                    self.syncs.append(PlanSync(replica, int(rounds), int(began), int(ms)))
                case ["plan-final", replica, state, began, ms]:
                    final = FinalReplica(replica, int(began), int(ms), **json.loads(state))
                    self.replicas.append(final)
                case _:
                    self._read_memory(line)
        self.unfinished -= finished

    def _read_memory(self, line: list[str]) -> None:
        match line:
            case ["memory-calling", kind, fact, ms]:
                self.calls.append(MemoryCall(kind, fact, int(ms), process=self._processes))
            case ["memory-returned", found, ms]:
                call = self.calls[-1]
                call.found = int(found)
                call.ended_ms = int(ms)
            case ["memory-entry", fact, entry_id]:
                self.entry_ids[fact] = entry_id
            case ["memory-final", entries, began, ms]:
                self.memories.append(FinalMemory(json.loads(entries), int(began), int(ms)))
