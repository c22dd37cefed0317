"""Orders the candidates of a search."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from coordq.engine.memory.rows import MemoryRow

ScoredRows = Sequence[tuple[MemoryRow, float]]
FUSION_K: Final = 10


def rank(text: str, by_words: ScoredRows, by_meaning: ScoredRows) -> list[MemoryRow]:
    """Returns the newest version of each row, best first; for a blank text the newest first."""
    found = sorted((row for row, _ in (*by_words, *by_meaning)), key=lambda row: row.version)
    rows = {row.id: row for row in found}
    fused: dict[str, float] = defaultdict(float)
    for scored in (by_words, by_meaning) if text.strip() else ():
        for place, (row, _) in enumerate(sorted(scored, key=lambda hit: -hit[1])):
            fused[row.id] += 1 / (FUSION_K + place)
    return sorted(rows.values(), key=lambda row: (-fused[row.id], -row.version))
