"""Orders the candidates of a search, whichever stores they come from.

The scores of two full-text indexes cannot be compared, so all candidates are also scored by
trigrams of characters (McNamee and Mayfield, 2004), which gives them one scale. That order and the
one by meaning are joined by reciprocal rank fusion (Cormack, Clarke and Buettcher, 2009). The
constants were chosen on the tuning half of the labelled questions.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain, pairwise
from math import log
from typing import Final

from coordq.base.tokenizer import STOP_WORDS
from coordq.coordination.memory.stores.model import MemoryRow
from coordq.coordination.memory.stores.terms import indexed_terms, query_terms

ScoredRows = Sequence[tuple[MemoryRow, float]]
FUSION_K: Final = 2
"""Added to each rank. It is small, so that the first of either list is among the first results."""
LENGTH_WEIGHT: Final = 0.3
"""How much a long text is marked down, like `b` of BM25."""
RARITY_BASE: Final = 100
TEXT_MAX: Final = 2000
"""Characters of a text that are compared by trigrams. In the rest only whole terms count."""
_WORD: Final = re.compile(r"[^\W_]+")


def with_compounds(text: str) -> str:
    """Adds neighbouring words as one, so that "config map" also finds "ConfigMap"."""
    pairs = pairwise(_WORD.findall(text[:TEXT_MAX].casefold()))
    joined = (one + two for one, two in pairs if one not in STOP_WORDS)
    return " ".join((text, *(word for word in joined if word.isalpha())))


def rank(text: str, by_words: Sequence[ScoredRows], by_meaning: ScoredRows) -> list[MemoryRow]:
    """Returns the newest version of each row, best first; for a blank text the newest first.

    by_words: the full-text matches of each store.

    Of rows that fit equally well the more important one is first, then the newer one.
    """
    found = sorted((row for row, _ in chain(*by_words, by_meaning)), key=lambda row: row.version)
    rows = {row.id: row for row in found}
    newest_first = sorted(rows.values(), key=lambda row: -row.version)
    if not text.strip():
        return newest_first
    fused = dict.fromkeys(rows, 0.0)
    for scores in (
        _word_scores(query_terms(text), by_words),
        {row.id: similarity for row, similarity in by_meaning},
    ):
        places: dict[float, int] = {}
        for place, row_id in enumerate(sorted(scores, key=scores.__getitem__, reverse=True), 1):
            fused[row_id] += 1 / (FUSION_K + places.setdefault(scores[row_id], place))
    return sorted(newest_first, key=lambda row: (-fused[row.id], -row.importance))


def _word_scores(terms: Sequence[str], stores: Sequence[ScoredRows]) -> dict[str, float]:
    """Adds the store's own score to that by trigrams, scaled so that the best of both are equal."""
    by_trigrams = _trigram_scores(terms, {row.id: row for row, _ in chain(*stores)})
    scores: dict[str, float] = {}
    for matches in filter(None, stores):
        best = max(score for _, score in matches) or 1.0
        scale = max(by_trigrams[row.id] for row, _ in matches)
        scores |= {row.id: by_trigrams[row.id] + score / best * scale for row, score in matches}
    return scores


def _trigram_scores(terms: Sequence[str], rows: Mapping[str, MemoryRow]) -> dict[str, float]:
    """Each term adds its trigrams that a row has, weighted by how few candidates have them."""
    texts = {row_id: _compared_text(row, terms) for row_id, row in rows.items()}
    scores = dict.fromkeys(rows, 0.0)
    for term in terms:
        for at in range(len(term)):
            trigram = f" {term} "[at : at + 3]
            holders = [row_id for row_id, text in texts.items() if trigram in text]
            weight = log(1 + RARITY_BASE / max(1, len(holders))) / len(term)
            for row_id in holders:
                scores[row_id] += weight
    mean = sum(map(len, texts.values())) / max(1, len(texts))
    return {
        row_id: score / (1 + LENGTH_WEIGHT * (min(len(texts[row_id]) / mean, 3) - 1))
        for row_id, score in scores.items()
    }


def _compared_text(row: MemoryRow, terms: Sequence[str]) -> str:
    if len(row.text) > TEXT_MAX:
        whole = row.text.casefold()
        row = replace(row, text=" ".join((whole[:TEXT_MAX], *filter(whole.__contains__, terms))))
    return f" {indexed_terms(row)} "
