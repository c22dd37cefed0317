"""The steps of a search: collect candidates from each store, rank them, let Redis confirm them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from coordq.client.operations.operation import Operation, chunks
from coordq.engine.memory.rows import MemoryRow, MemoryStoreProtocol, RowFilter
from coordq.errors import ReadOnly, RedisFull
from coordq.state.memory import calls
from coordq.state.memory.entry import MemoryEntry
from coordq.state.memory.ranking import ScoredRows, rank, with_compounds
from coordq.state.memory.rows import from_row
from coordq.stored_data import read_each

LIMIT_MAX: Final = 1000
EXTRA_CANDIDATES: Final = 30
"""So many more than the limit are taken from each store, by words and by meaning."""


@dataclass(slots=True)
class MemorySearch:
    """One search, and the candidates that it has so far."""

    text: str
    where: RowFilter
    limit: int
    tiers: tuple[str, ...]
    count_use: bool = True
    vector: bytes = b""
    embedder: str = ""
    min_similarity: float = 0.0
    by_words: list[ScoredRows] = field(default_factory=list)
    by_meaning: list[tuple[MemoryRow, float]] = field(default_factory=list)

    def collect(self, stores: Iterable[MemoryStoreProtocol]) -> None:
        """Adds the candidates of some stores. It blocks."""
        amount = self.limit + EXTRA_CANDIDATES
        for store in stores:
            self.by_words.append(store.match(with_compounds(self.text), self.where, amount))
            if self.vector:
                nearest = store.nearest(self.vector, self.embedder, self.where, amount)
                self.by_meaning += [hit for hit in nearest if hit[1] >= self.min_similarity]

    def results(self) -> Operation[list[MemoryEntry]]:
        """Returns the best candidates that are not forgotten, superseded or expired."""
        found: list[MemoryEntry] = []
        ranked = rank(self.text, self.by_words, self.by_meaning)
        for rows in chunks(ranked, min(self.limit + 5, calls.PAGE)):
            entries = read_each("memory entry", _entry_of, ((row.id, row) for row in rows))
            missing = self.limit - len(found)
            try:
                found += yield calls.use(entries, missing, count=self.count_use)
            except (RedisFull, ReadOnly):
                found += yield calls.use(entries, missing, count=False)
            found = [entry for entry in found if entry.tier in self.tiers]
            if len(found) == self.limit:
                break
        return found


def _entry_of(_id: str, row: MemoryRow) -> MemoryEntry:
    return from_row(row).entry
