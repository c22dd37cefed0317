"""Orders the candidates of a search, whichever stores they come from.

The scores of two full-text indexes cannot be compared, so all candidates are also scored by
trigrams of characters (McNamee and Mayfield, 2004), which gives them one scale. The result is a
weighted sum of that score and the cosine, which is better than fusing ranks (Bruch, Gai and Ingber,
2023). The constants were chosen on the tuning halves of the labelled questions.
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
from coordq.coordination.memory.stores.terms import fold, indexed_terms, query_terms

ScoredRows = Sequence[tuple[MemoryRow, float]]
WORDS_WEIGHT: Final = 0.5
"""What a row with all words of the question gains on top of its cosine."""
FULL_MATCH_TERMS: Final = 12
"""A row with so many rare terms of a long question counts as having all."""
LENGTH_WEIGHT: Final = 0.3
"""How much a long text is marked down, like `b` of BM25."""
RARITY_BASE: Final = 100
TEXT_MAX: Final = 2000
"""Characters of a text that are compared by trigrams. In the rest only whole terms count."""
_WORD: Final = re.compile(r"[^\W_]+")


def with_compounds(text: str) -> str:
    """Adds neighbouring words as one, so that "config map" also finds "ConfigMap"."""
    pairs = pairwise(_WORD.findall(text[:TEXT_MAX].casefold()))
    joined = (first + second for first, second in pairs if first not in STOP_WORDS)
    return " ".join((text, *(word for word in joined if word.isalpha())))


def rank(text: str, by_words: Sequence[ScoredRows], by_meaning: ScoredRows) -> list[MemoryRow]:
    """Returns the newest version of each row, best first; for a blank text the newest first.

    Of rows that fit equally well the more important one is first, then the newer one.

    Args:
        by_words: The full-text matches of each store.
        by_meaning: The cosines of all candidates that have a vector. For the others the score by
            words stands in, so that a new entry is not behind all that are embedded.
    """
    candidates = sorted(
        (row for row, _ in chain(*by_words, by_meaning)), key=lambda row: row.version
    )
    rows = {row.id: row for row in candidates}
    # A version is a time in microseconds, so it also orders different rows.
    newest_first = sorted(rows.values(), key=lambda row: -row.version)
    if not text.strip():
        return newest_first
    words = dict.fromkeys(rows, 0.0) | _word_scores(query_terms(text), by_words)
    cosines = words | {row.id: cosine for row, cosine in by_meaning}
    # Squared, so that a word which is shared by chance does not push a paraphrase down.
    fused = {row_id: cosines[row_id] + WORDS_WEIGHT * words[row_id] ** 2 for row_id in rows}
    return sorted(newest_first, key=lambda row: (-fused[row.id], -row.importance))


def _word_scores(terms: Sequence[str], stores: Sequence[ScoredRows]) -> dict[str, float]:
    """Adds the store's own score to that by trigrams, scaled so that the best of both are equal.

    The best row gets the share of the question that is matched, so all scores are from 0 to 1.
    """
    by_trigrams, share = _trigram_scores(terms, {row.id: row for row, _ in chain(*stores)})
    scores: dict[str, float] = {}
    for matches in filter(None, stores):
        best = max(score for _, score in matches) or 1.0
        scale = max(by_trigrams[row.id] for row, _ in matches)
        scores |= {row.id: by_trigrams[row.id] + score / best * scale for row, score in matches}
    best = max(scores.values(), default=0) or 1.0
    return {row_id: score / best * share for row_id, score in scores.items()}


def _trigram_scores(
    terms: Sequence[str], rows: Mapping[str, MemoryRow]
) -> tuple[dict[str, float], float]:
    """Each term adds its trigrams that a row has, weighted by how few candidates have them.

    Also returns the largest share of the question's weight that any row has.
    """
    texts = {row_id: _compared_text(row, terms) for row_id, row in rows.items()}
    scores = dict.fromkeys(rows, 0.0)
    total = 0.0
    for term in terms:
        for index in range(len(term)):
            trigram = f" {term} "[index : index + 3]
            holders = [row_id for row_id, text in texts.items() if trigram in text]
            weight = log(1 + RARITY_BASE / max(1, len(holders))) / len(term)
            total += weight
            for row_id in holders:
                scores[row_id] += weight
    full = min(total, FULL_MATCH_TERMS * log(1 + RARITY_BASE)) or 1.0
    mean = sum(map(len, texts.values())) / max(1, len(texts))
    best_share = min(1.0, max(scores.values(), default=0) / full)
    for row_id, text in texts.items():
        relative_length = min(len(text) / mean, 3)
        scores[row_id] /= 1 + LENGTH_WEIGHT * (relative_length - 1)
    return scores, best_share


def _compared_text(row: MemoryRow, terms: Sequence[str]) -> str:
    if len(row.text) > TEXT_MAX:
        whole = fold(row.text)
        row = replace(row, text=" ".join((whole[:TEXT_MAX], *filter(whole.__contains__, terms))))
    return f" {indexed_terms(row)} "
