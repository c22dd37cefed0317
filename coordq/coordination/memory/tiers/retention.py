"""Decides which memory entries stay warm, based on their importance and use.

An entry's *strength* starts at its importance, and decays exponentially while the entry is unused.
Each use resets the strength and slows the decay. This is the forgetting curve of MemoryBank (Zhong
et al., 2023). Strength is computed from timestamps, so the decay needs no writes.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from coordq.coordination.memory.model import MemoryEntry
from coordq.coordination.memory.scopes import tenant_of
from coordq.engine.codes import MEMORY

HALF_LIFE_MS: Final = 7 * 86_400_000
"""The time in which an entry's `strength` halves, if the entry was added once and never used."""
WARM_STRENGTH: Final = 0.05
"""An entry becomes cold when its `strength`, a decaying importance, falls below this value."""


@dataclass(frozen=True, slots=True)
class TierLimits:
    """Limits on the entries in Redis. The cold limits apply only if there is no cold store."""

    warm: int = 10_000
    warm_bytes: int = 64 * 1024 * 1024
    cold: int = 20_000
    cold_bytes: int = 64 * 1024 * 1024


def half_life_ms(entry: MemoryEntry) -> float:
    """Returns how long it takes for an unused entry's `strength` to halve.

    The half-life is one week, plus a week for each doubling of how often the entry was added or
    used. For an entry added once, it is two weeks after one use, and three weeks after three.
    """
    return HALF_LIFE_MS * (1 + math.log2(max(1, entry.count + entry.uses)))


def strength(entry: MemoryEntry, now_ms: int) -> float:
    """Returns a score for how much an entry is worth keeping.

    The score is the entry's importance, halved for each half-life since the entry was last used. An
    entry that has been superseded scores 0.
    """
    if entry.superseded_by:
        return 0.0
    return entry.importance * math.exp2(-max(0, now_ms - entry.used_ms) / half_life_ms(entry))


def surplus(
    sized: Iterable[tuple[MemoryEntry, int]], now_ms: int, max_entries: int, max_bytes: int
) -> list[MemoryEntry]:
    """Returns the entries to move out so that the rest fit `max_entries` and `max_bytes`.

    `sized` pairs each entry with its size in bytes. The entries of the tenant with the highest
    usage move first, starting with the entry of lowest `strength`. The entry to move first comes
    last in the result.
    """
    in_bytes = list(sized)
    too_large = _entries_over_limit(max_bytes, in_bytes, now_ms)
    gone = {id(entry) for entry in too_large}
    in_entries = [(entry, 1) for entry, _ in in_bytes if id(entry) not in gone]
    return [*too_large, *_entries_over_limit(max_entries, in_entries, now_ms)][::-1]


def _entries_over_limit(
    limit: int, amounts: list[tuple[MemoryEntry, int]], now_ms: int
) -> list[MemoryEntry]:
    excess = sum(amount for _, amount in amounts) - limit
    if excess <= 0:
        return []
    leaving = []
    for candidate in _eviction_order(amounts, now_ms):
        leaving.append(candidate.entry)
        excess -= candidate.amount
        if excess <= 0:
            break
    return leaving


class _EvictionCandidate(NamedTuple):
    entry: MemoryEntry
    amount: int
    held: int
    """The tenant's usage, in bytes or entries, just before this entry is evicted."""


def _eviction_order(
    amounts: list[tuple[MemoryEntry, int]], now_ms: int
) -> list[_EvictionCandidate]:
    """Returns the entries in the order in which to evict them.

    Each step picks the tenant with the highest remaining usage, and takes that tenant's entry with
    the lowest `strength`.
    """
    strongest_first = sorted(
        amounts, key=lambda pair: (-strength(pair[0], now_ms), -pair[0].version)
    )
    held: Counter[str] = Counter()
    candidates = []
    for entry, amount in strongest_first:
        owner = tenant_of(entry.scope)
        held[owner] += amount
        candidates.append(_EvictionCandidate(entry, amount, held[owner]))
    return sorted(candidates, key=lambda candidate: candidate.held)[::-1]


def is_near_limit(used_bytes: int, limit_bytes: int) -> bool:
    """Whether the memory uses so much of its share of `maxmemory` that entries must move now."""
    return used_bytes > 0.85 * limit_bytes


def warm_room(sized: Iterable[tuple[MemoryEntry, int]], used_bytes: int, limit_bytes: int) -> int:
    """Returns how many bytes the warm tier may use so that 30% of `limit_bytes` stays free."""
    warm = sum(size + MEMORY.TEXT_BYTES for entry, size in sized if entry.tier == "warm")
    return round(0.7 * limit_bytes) - (used_bytes - warm)
