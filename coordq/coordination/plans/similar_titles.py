"""Finds likely duplicate items by the words that their titles share.

Titles are not reported if `differs` finds a difference in meaning, such as a negation.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from coordq.base.tokenizer import STOP_WORDS, words
from coordq.coordination.plans.crdt.edits import hash_of
from coordq.coordination.plans.crdt.item_state import AppliedWrite, ItemState
from coordq.coordination.plans.model import PlanConflict
from coordq.fleet.routing.similarity.key_terms import Signature, differs, numbers, signature

THRESHOLD: Final = 0.75
"""The fraction of their words that two titles must share to be similar (Jaccard index).

Stop words and plural endings are ignored.
"""

_Terms = frozenset[tuple[tuple[str, ...], str]]
"""The search terms of a title. Each term pairs all of the title's numbers with one word.

Titles with different numbers thus share no term, so "Step 1" is never compared with "Step 2".
"""


class _Title(NamedTuple):
    applied: AppliedWrite
    terms: _Terms


class SimilarTitles:
    """An inverted index of a plan's item titles.

    Removing or renaming an item only unlinks the item ID from its old title. The title and its
    terms stay indexed until a rebuild, so readers must skip titles that have no items.
    `crdt/replica.py` rebuilds the index if `mostly_unused` is true when it switches snapshots.
    """

    def __init__(self) -> None:
        self._title_by_item: dict[str, _Title] = {}
        """The current title of each item ID. Titles without search terms are omitted."""
        self._items_by_terms: dict[_Terms, dict[str, set[str]]] = {}
        """The item IDs, grouped by the set of words in the title, and then by the title.

        Thanks to this grouping, a title is compared only once, however many items share it.
        """
        self._sets_by_term: dict[object, set[_Terms]] = {}
        """Maps each term to the term sets that contain it."""
        self._similar_terms: dict[_Terms, set[_Terms]] = {}
        """Maps a term set to the other term sets whose similarity to it reaches `THRESHOLD`."""
        self._candidates: set[_Terms] = set()
        """The term sets whose titles may be duplicates, so that `hints` must check them.

        A set is added when several items share it, or when it is similar to another set.
        """

    @property
    def mostly_unused(self) -> bool:
        """Whether most indexed titles are no longer in use, so the index should be rebuilt."""
        return sum(map(len, self._items_by_terms.values())) > 2 * len(self._title_by_item)

    def refresh(self, states: Iterable[ItemState]) -> None:
        """Reindexes the titles of items that may have been changed or removed."""
        for state in states:
            self._update(state.name, state.current("title") if state.exists else None)

    def _update(self, item: str, title: AppliedWrite | None) -> None:
        if old := self._title_by_item.pop(item, None):
            self._items_by_terms[old.terms][old.applied.write.value].discard(item)
        if title is None:
            return
        text = title.write.value
        title_numbers = numbers(text)
        terms = frozenset(
            (title_numbers, w.removesuffix("s")) for w in words(text) if w not in STOP_WORDS
        )
        if not terms:
            return
        if terms not in self._items_by_terms:
            self._index_terms(terms)
        elif any(self._items_by_terms[terms].values()):
            self._candidates.add(terms)
        self._title_by_item[item] = _Title(title, terms)
        self._items_by_terms.setdefault(terms, {}).setdefault(text, set()).add(item)

    def _index_terms(self, terms: _Terms) -> None:
        """Indexes a new term set, and links it to similar term sets in both directions."""
        # To save time, compare only with titles that contain one of this title's rarest words. This
        # misses no match. For example, if a similar title can lack at most 2 of the words, it must
        # contain at least one of any 3. This is prefix filtering (Chaudhuri et al., 2006).
        postings = sorted((self._sets_by_term.setdefault(term, set()) for term in terms), key=len)
        for other in set().union(*postings[: int(len(terms) * (1 - THRESHOLD)) + 1]):
            if len(terms & other) >= THRESHOLD * len(terms | other):
                self._similar_terms.setdefault(terms, set()).add(other)
                self._similar_terms.setdefault(other, set()).add(terms)
                self._candidates.update((terms, other))
        for posting in postings:
            posting.add(terms)

    def hints(self) -> list[PlanConflict]:
        """Returns a `similar` conflict for each item whose title resembles an older item's.

        If several older items match, the conflict refers to the oldest. Age is measured from when
        the item's current title was written.
        """
        hints = []
        for terms in self._candidates:
            originals = self._possible_originals(terms)
            for text, items in self._titles_in_use(terms).items():
                own = signature(text)
                # `next` always finds an item, because `originals` includes the oldest item with
                # this very title.
                original = next(item for item, other in originals if not differs(own, other))
                hints += [self._hint(item, original) for item in items - {original}]
        return sorted(hints, key=lambda hint: hint.item)

    def _titles_in_use(self, terms: _Terms) -> dict[str, set[str]]:
        """Returns the item IDs for each title with these terms, skipping titles without items."""
        return {text: items for text, items in self._items_by_terms[terms].items() if items}

    def _possible_originals(self, terms: _Terms) -> list[tuple[str, Signature]]:
        """Returns the items of which a title with these terms may be a duplicate, oldest first.

        For each title with equal or similar terms, the list has the ID of its oldest item and the
        title's `signature`.
        """
        signatures = {}
        for related in (terms, *self._similar_terms.get(terms, ())):
            for text, items in self._titles_in_use(related).items():
                oldest = min(items, key=self._write_order)
                signatures[oldest] = signature(text)
        return [(item, signatures[item]) for item in sorted(signatures, key=self._write_order)]

    def _write_order(self, item: str) -> tuple[int, str]:
        """Returns a key that sorts items by when their title was written, and then by ID."""
        return self._title_by_item[item].applied.at_ms, item

    def _hint(self, item: str, other: str) -> PlanConflict:
        new = self._title_by_item[item].applied
        old = self._title_by_item[other].applied
        sides = old.write.value, new.write.value, old.by, new.by
        hint_id = hash_of("similar", sorted((item, other)))
        return PlanConflict(hint_id, "similar", item, "title", *sides, new.at_ms, other)
