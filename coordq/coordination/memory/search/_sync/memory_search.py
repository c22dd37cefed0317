# Generated from ../memory_search.py by scripts/generate: do not edit.
"""Runs a memory search: collects candidates from each store, ranks them, and checks them in Redis.

The check is needed because a store may still return entries that were just forgotten or superseded.
If too few candidates pass, the caller searches again and asks each store for more.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from coordq.base import clock, metrics
from coordq.coordination.memory import calls
from coordq.coordination.memory.model import MemoryEntry
from coordq.coordination.memory.search.ranking import ScoredRows, rank, with_compounds
from coordq.coordination.memory.search.rows import read_stored
from coordq.coordination.memory.stores.model import (
    MemoryRow,
    MemoryStoreProtocol,
    RowFilter,
    rank_by_cosine,
    split_vector,
)
from coordq.coordination.memory.stores.terms import query_terms
from coordq.coordination.memory.validation import check_text
from coordq.engine.call import chunks
from coordq.engine.sync_engine import Engine
from coordq.errors import PayloadTooLarge, ReadOnly, RedisAccessDenied, RedisFull

LIMIT_MAX: Final = 1000
QUERY_TERMS_MAX: Final = 10_000
"""The maximum number of distinct terms in a query. Each term costs a lookup in every store."""
EXTRA_CANDIDATES: Final = 30
"""How many candidates each store returns in addition to the search's `limit`.

This applies to both the keyword search and the vector search.
"""
CANDIDATES_MAX: Final = 10_000
"""The maximum number of candidates that a search requests from one store.

A search requests more candidates when some of its results turn out to be stale.
"""


class MemorySearch:
    """One search, and the candidates that it has so far.

    Args:
        accepts: An extra filter, for conditions that the stores cannot check. Rejected entries do
            not count towards the limit.
    """

    def __init__(
        self,
        text: str,
        where: RowFilter,
        limit: int,
        tiers: tuple[str, ...],
        *,
        count_use: bool = True,
        accepts: Callable[[MemoryEntry], bool] = lambda _: True,
    ) -> None:
        if len(query_terms(check_text("text", text, may_be_empty=True))) > QUERY_TERMS_MAX:
            raise PayloadTooLarge(
                f"The query has more than {QUERY_TERMS_MAX:,} different words. Search for "
                "the part that matters."
            )
        self.text = text
        self.where = where
        self.limit = limit
        self.tiers = tiers
        self.count_use = count_use
        self._accepts = accepts
        self.vector = b""
        self.embedder = ""
        self.min_similarity = 0.0
        self.by_words: list[ScoredRows] = []
        self.by_meaning: list[tuple[MemoryRow, float]] = []
        self.found: list[MemoryEntry] = []
        """The results so far, best first."""
        self._extra = EXTRA_CANDIDATES
        self._has_more = False
        self._checked: set[str] = set()

    def collect(self, stores: Mapping[str, MemoryStoreProtocol]) -> None:
        """Adds candidates from `stores`, which maps tiers to stores. This method blocks."""
        amount = self.limit + self._extra
        for tier, store in stores.items():
            began = clock.monotonic()
            self.by_words.append(store.match(with_compounds(self.text), self.where, amount))
            self._has_more |= len(self.by_words[-1]) == amount
            if self.vector:
                self._collect_by_meaning(store, amount, {row.id for row, _ in self.by_words[-1]})
            metrics.MEMORY_SEARCH.observe(clock.monotonic() - began, tier)

    def _collect_by_meaning(self, store: MemoryStoreProtocol, amount: int, ids: set[str]) -> None:
        """Scores the rows nearest to each query passage, and the rows in `ids`, by cosine."""
        rows: dict[str, MemoryRow] = {}
        for vector in split_vector(self.vector):
            nearest = store.nearest(vector, self.embedder, self.where, amount)
            similar = {row.id: row for row, cosine in nearest if cosine >= self.min_similarity}
            self._has_more |= len(similar) == amount
            rows |= similar
        if missing := ids - rows.keys():
            rows |= store.get(missing)
        comparable = (row for row in rows.values() if row.embedder == self.embedder)
        self.by_meaning += rank_by_cosine(comparable, self.vector)

    def confirm(self, engine: Engine) -> bool:
        """Adds the best candidates that are not forgotten, superseded or expired to `found`.

        Returns whether the search is complete. If not, call `collect` again.
        """
        ranked = rank(self.text, self.by_words, self.by_meaning)
        self.by_words = []
        self.by_meaning = []
        ranked = [row for row in ranked if row.id not in self._checked]
        # Check only `limit` candidates at first. They are usually all valid, so the others never
        # have to be decoded.
        first = min(self.limit, calls.PAGE)
        later = chunks(ranked[first:], min(self.limit + self._extra // 6, calls.PAGE))
        for rows in filter(None, (ranked[:first], *later)):
            entries = [stored.entry for stored in read_stored(rows) if self._accepts(stored.entry)]
            missing = self.limit - len(self.found)
            try:
                valid = engine.run(
                    calls.use(entries, missing, count=self.count_use, tiers=self.tiers)
                )
            # Redis rejects writes, so retry without incrementing the entries' use counts.
            except RedisFull, ReadOnly, RedisAccessDenied:
                valid = engine.run(calls.use(entries, missing, count=False, tiers=self.tiers))
            self._checked.update(entry.id for entry in valid)
            self.found += filter(self.where.accepts, valid)
            # An entry's tags or importance may have changed since it was indexed. If the entry no
            # longer matches the filter, search again.
            if not all(map(self.where.accepts, valid)):
                return False
            if len(self.found) == self.limit:
                return True
        if not self._has_more or self.limit + self._extra == CANDIDATES_MAX:
            return True
        self._checked.update(row.id for row in ranked)
        self._extra = min(8 * self._extra, CANDIDATES_MAX - self.limit)
        self._has_more = False
        return False
