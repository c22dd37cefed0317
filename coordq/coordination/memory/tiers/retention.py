"""Decides by importance and use which entries stay warm, and which say the same.

Strength decays exponentially, and each use slows the decay: the forgetting curve, as in MemoryBank
(Zhong et al., 2023). It is calculated from the time, so decay writes nothing.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from coordq.base.durations import format_duration
from coordq.base.json_fields import JSONFields
from coordq.base.wording import pluralize
from coordq.coordination.memory.model import MemoryEntry
from coordq.fleet.routing.similarity.key_terms import negation, numbers

HALF_LIFE_MS: Final = 7 * 86_400_000
"""Of an entry that was added once and never used."""
WARM_STRENGTH: Final = 0.05
"""A weaker entry becomes cold."""
TEXT_BYTES: Final = 600
"""What Redis needs for a text beside its own bytes, as in lua/lib/memory.lua."""
MERGED_CHARACTERS_MAX: Final = 2000
_ARTICLE: Final = re.compile(r"(?<!\S)(?:[Tt]he|[Aa]n|^A|a) (?!few|little)(?=[^\W\d_])")
_CONTRACTION: Final = re.compile(r"\b(do|does|did|is|are|was|were|has|have|should|must)n't\b")


@dataclass(frozen=True, slots=True)
class TierLimits:
    """How much Redis keeps; `cold` is for a fleet without a cold store."""

    warm: int = 10_000
    warm_bytes: int = 64 * 1024 * 1024
    cold: int = 20_000
    cold_bytes: int = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class TierExplanation(JSONFields):
    """Why a memory entry is in its tier."""

    id: str
    tier: str
    strength: float
    """Its importance after decay, 0 to 1."""
    half_life_ms: int
    reason: str

    def __str__(self) -> str:
        return self.reason


def half_life_ms(entry: MemoryEntry) -> float:
    """A week, and another for each doubling of the adds and uses."""
    return HALF_LIFE_MS * (1 + math.log2(max(1, entry.count + entry.uses)))


def strength(entry: MemoryEntry, now_ms: int) -> float:
    """The importance, halved for each half-life without use; 0 for a superseded entry."""
    if entry.superseded_by:
        return 0.0
    return entry.importance * math.exp2(-max(0, now_ms - entry.used_ms) / half_life_ms(entry))


def surplus(
    sized: Iterable[tuple[MemoryEntry, int]], now_ms: int, most: int, most_bytes: int
) -> list[MemoryEntry]:
    """The entries that do not fit when the strongest come first. Each is given with its bytes."""
    ordered = sorted(sized, key=lambda one: (-strength(one[0], now_ms), -one[0].version))
    for at, (_, size) in enumerate(ordered):
        most_bytes -= size
        if at == most or most_bytes < 0:
            return [entry for entry, _ in ordered[at:]]
    return []


def is_near_limit(used_bytes: int, limit_bytes: int) -> bool:
    """Whether the memory uses so much of its share of `maxmemory` that entries must move now."""
    return used_bytes > 0.85 * limit_bytes


def warm_room(sized: Iterable[tuple[MemoryEntry, int]], used_bytes: int, limit_bytes: int) -> int:
    """The bytes that the warm tier may have, so that 30 % of the share of `maxmemory` are free."""
    warm = sum(size + TEXT_BYTES for entry, size in sized if entry.tier == "warm")
    return round(0.7 * limit_bytes) - (used_bytes - warm)


def merge_key(entry: MemoryEntry) -> str:
    """Is equal for entries that differ only in articles, contractions, commas or a full stop.

    All other words and signs must be the same, in order. Similarity does not decide, because
    "Ada pays Bob 5" and "Bob never pays Ada 50" are similar.
    """
    if len(entry.content) > MERGED_CHARACTERS_MAX:
        return entry.id
    text = " ".join(entry.content.replace("\u2019", "'").split())
    text = _CONTRACTION.sub(r"\1 not", _ARTICLE.sub("", text).lower())
    text = re.sub(r"(?<=\w)\.$|(?<=[a-z])!$", "", text)
    if not numbers(text) and not any(map(negation, text.split())):  # "no, deploy" needs its comma
        text = text.replace(", ", " ")
    same = json.dumps([entry.namespace, entry.scope, entry.type, entry.data, text], sort_keys=True)
    return blake2b(same.encode(), digest_size=16).hexdigest()


def explain(
    entry: MemoryEntry, now_ms: int, store: str, *, merged: bool, used: bool
) -> TierExplanation:
    """Says why an entry is in its tier.

    store: where it is if it is cold. used: whether the leader has yet to see a use of a cold one.
    """
    now, half_life = strength(entry, now_ms), half_life_ms(entry)
    reason = f"It is {entry.tier}, in {store if entry.tier == 'cold' else 'Redis'}: "
    if entry.expires_ms:
        reason += f"its time to live ends in {format_duration(max(0, entry.expires_ms - now_ms))}."
    else:
        cause = _cause(entry, now, merged=merged, used=used)
        reason += (
            f"{cause}. Its strength is {now:.2g}: importance "
            f"{entry.importance:g}, unused for {format_duration(max(0, now_ms - entry.used_ms))}, "
            f"halved every {format_duration(half_life)} after {pluralize(entry.count, 'add')} and "
            f"{pluralize(entry.uses, 'use')}."
        )
    return TierExplanation(entry.id, entry.tier, now, round(half_life), reason)


def _cause(entry: MemoryEntry, now: float, *, merged: bool, used: bool) -> str:
    due = ", so the leading supervisor will make it cold" if entry.tier == "warm" else ""
    if entry.superseded_by:
        return f"it was {'merged into' if merged else 'superseded by'} {entry.superseded_by}{due}"
    if now < WARM_STRENGTH:
        return f"it is weaker than {WARM_STRENGTH}{due}"
    if entry.tier == "warm":
        left = format_duration(half_life_ms(entry) * math.log2(now / WARM_STRENGTH))
        return f"without use it stays for {left}, unless stronger entries fill the tier"
    if used:
        return "it was used since it moved, and becomes warm unless stronger entries fill that tier"
    return "stronger entries filled the warm tier"
