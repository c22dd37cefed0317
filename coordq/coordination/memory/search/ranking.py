"""Ranks the candidates of a search, which may come from several stores.

The scores of two full-text indexes cannot be compared. To put them on one scale, all candidates are
also scored by character trigrams (McNamee and Mayfield, 2004).

The final score is a weighted sum of that word score and the cosine similarity of the embeddings.
This works better than rank fusion (Bruch, Gai and Ingber, 2023). The constants were tuned on half
of a set of questions with known answers.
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
"""The bonus that is added to a row's cosine if the row contains every word of the query."""
FULL_MATCH_TERMS: Final = 12
"""A row that contains this many rare terms of a long query counts as a full match."""
LENGTH_WEIGHT: Final = 0.3
"""The penalty for long texts, like the parameter `b` of BM25."""
RARITY_BASE: Final = 100
TEXT_MAX: Final = 2000
"""How many leading characters of an entry are compared with the query by trigrams.

In the rest of the entry, only whole terms match.
"""
_WORD: Final = re.compile(r"[^\W_]+")


def with_compounds(text: str) -> str:
    """Adds a joined form of each pair of adjacent words, so "config map" finds "ConfigMap"."""
    pairs = pairwise(_WORD.findall(text[:TEXT_MAX].casefold()))
    joined = (first + second for first, second in pairs if first not in STOP_WORDS)
    return " ".join((text, *(word for word in joined if word.isalpha())))


def rank(text: str, by_words: Sequence[ScoredRows], by_meaning: ScoredRows) -> list[MemoryRow]:
    """Returns the newest version of each row, best match first.

    Ties go to the more important row, and then to the newer row. A blank query sorts by recency.

    Args:
        by_words: The full-text matches of each store.
        by_meaning: The cosines of all candidates that have a vector. For a candidate without a
            vector, the word score stands in for the cosine. A new entry therefore does not rank
            last just because it has not been embedded yet.
    """
    candidates = sorted(
        (row for row, _ in chain(*by_words, by_meaning)), key=lambda row: row.version
    )
    rows = {row.id: row for row in candidates}
    # Versions are timestamps, so sorting by version puts the newest rows first.
    newest_first = sorted(rows.values(), key=lambda row: -row.version)
    if not text.strip():
        return newest_first
    words = dict.fromkeys(rows, 0.0) | _word_scores(query_terms(text), by_words)
    cosines = words | {row.id: cosine for row, cosine in by_meaning}
    # Square the word score (0 to 1) to shrink weak matches. An entry that shares one word with the
    # query by chance should not outrank an entry with the same meaning.
    fused = {row_id: cosines[row_id] + WORDS_WEIGHT * words[row_id] ** 2 for row_id in rows}
    return sorted(newest_first, key=lambda row: (-fused[row.id], -row.importance))


def _word_scores(terms: Sequence[str], stores: Sequence[ScoredRows]) -> dict[str, float]:
    """Returns how well each row matches the words of the query, from 0 to 1.

    1. Score each row by the trigrams (three-letter sequences) that it shares with the query.
    2. Rescale each store's full-text scores, so that its best equals its best trigram score.
    3. Add each row's two scores.
    4. Normalize the sums. If no row matches more than 80% of the query, the best row gets 0.8.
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
    """Scores each row by the query trigrams that it contains. Rare trigrams weigh more.

    Also returns the largest share of the query's total weight that any row matches.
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
