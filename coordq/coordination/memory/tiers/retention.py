"""Decides by importance and use which entries stay warm.

Strength decays exponentially, and each use slows the decay: the forgetting curve, as in MemoryBank
(Zhong et al., 2023). It is calculated from the time, so decay writes nothing.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from coordq.coordination.memory.model import MemoryEntry

HALF_LIFE_MS: Final = 7 * 86_400_000
"""Of an entry that was added once and never used."""
WARM_STRENGTH: Final = 0.05
"""A weaker entry becomes cold."""
TEXT_BYTES: Final = 600
"""What Redis needs for a text beside its own bytes, as in lua/memory/lib/memory.lua."""


@dataclass(frozen=True, slots=True)
class TierLimits:
    """How much Redis keeps; `cold` is for a fleet without a cold store."""

    warm: int = 10_000
    warm_bytes: int = 64 * 1024 * 1024
    cold: int = 20_000
    cold_bytes: int = 64 * 1024 * 1024


def half_life_ms(entry: MemoryEntry) -> float:
    """A week, and another for each doubling of the adds and uses."""
    return HALF_LIFE_MS * (1 + math.log2(max(1, entry.count + entry.uses)))


def strength(entry: MemoryEntry, now_ms: int) -> float:
    """The importance, halved for each half-life without use; 0 for a superseded entry."""
    if entry.superseded_by:
        return 0.0
    return entry.importance * math.exp2(-max(0, now_ms - entry.used_ms) / half_life_ms(entry))


def surplus(
    sized: Iterable[tuple[MemoryEntry, int]], now_ms: int, max_entries: int, max_bytes: int
) -> list[MemoryEntry]:
    """The entries that do not fit when the strongest come first. Each is given with its bytes."""
    ordered = sorted(sized, key=lambda pair: (-strength(pair[0], now_ms), -pair[0].version))
    for index, (_, size) in enumerate(ordered):
        max_bytes -= size
        if index == max_entries or max_bytes < 0:
            return [entry for entry, _ in ordered[index:]]
    return []


def is_near_limit(used_bytes: int, limit_bytes: int) -> bool:
    """Whether the memory uses so much of its share of `maxmemory` that entries must move now."""
    return used_bytes > 0.85 * limit_bytes


def warm_room(sized: Iterable[tuple[MemoryEntry, int]], used_bytes: int, limit_bytes: int) -> int:
    """The bytes that the warm tier may have, so that 30 % of the share of `maxmemory` are free."""
    warm = sum(size + TEXT_BYTES for entry, size in sized if entry.tier == "warm")
    return round(0.7 * limit_bytes) - (used_bytes - warm)
