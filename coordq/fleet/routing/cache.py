"""Caches routing decisions, for identical texts and for similar texts.

Two texts count as similar if their vectors are close and they pass all *guards*. A guard compares
one feature, such as the numbers in the texts (see `similarity/key_terms.py`). The cache stores each
text's digest, vector and features, but not the text itself.

Reusing a similar text's decision is a guess. A sample of these hits is therefore routed again, and
the fraction of wrong hits is reported.

`SemanticRouter` owns the cache, and holds a lock while using it.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from coordq.base.confidence_interval import wilson_interval
from coordq.base.json_fields import JSONFields
from coordq.base.number_validation import is_number, whole
from coordq.errors import InvalidOption
from coordq.fleet.routing.model import RouteDecision
from coordq.fleet.routing.similarity import key_terms
from coordq.fleet.routing.similarity.vector_search import VectorSearch

if TYPE_CHECKING:
    from coordq.fleet.routing.similarity.embedder import Matrix

SIMILARITY: Final = 0.85
CACHE_SIZE: Final = 1_024
SIZE_MAX: Final = 65_536
MARGIN: Final = "margin"
"""A key in `RouteCacheStats.guarded`, which counts why cached decisions were not reused.

This key counts cached decisions that were too narrow to reuse: even a similar text might get a
different route.
"""
_CHECKED_MAX: Final = 4
"""How many of the most similar cached texts a lookup considers before it reports a miss."""


@dataclass(frozen=True, slots=True)
class RouteCacheOptions:
    """Options for the cache of routing decisions.

    Raises:
        InvalidOption: An argument is not valid.
    """

    size: int = CACHE_SIZE
    """The maximum number of decisions in the LRU cache. 0 disables the cache."""
    similarity: float = SIMILARITY
    """The minimum similarity to a cached text for a hit, from 0 to 1.

    A value above 1 allows only exact matches. See `scripts/run.py evaluate-routes`.
    """
    margin: float = 0.15
    """How clear-cut a cached decision must be to be reused for a similar text.

    If the two texts have a similarity of 0.85, the best route's score must be this far from both
    its threshold and the second-best score. More similar texts need a smaller margin, down to 0 for
    a similarity of 1.
    """
    guards: Iterable[str] = key_terms.ALL
    """The features that a text must share with a similar cached text. See `key_terms.GUARDS`."""
    check_every: int = 20
    """How often a cache hit for a similar text is verified by routing the text again.

    With 20, the first such hit and every 20th are verified. 0 disables verification, so the rate of
    wrong hits stays unknown.
    """

    def __post_init__(self) -> None:
        whole("size", self.size, 0, SIZE_MAX)
        whole("check_every", self.check_every, 0, 2**31)
        _check_number("similarity", self.similarity)
        _check_number("margin", self.margin)
        if not 0 < self.similarity < 2:  # noqa: PLR2004 - above 1 it is switched off
            raise InvalidOption(
                f"similarity={self.similarity}: use a number above 0 and up to 1, or more than 1 "
                "for the same text only.",
                option="similarity",
            )
        if not 0 <= self.margin <= 1:
            raise InvalidOption(f"margin={self.margin}: use a number from 0 to 1.", option="margin")
        object.__setattr__(self, "guards", key_terms.check_guards(self.guards))


def needed_clearance(options: RouteCacheOptions, similarity: float) -> float:
    """Returns how clear-cut a cached decision must be to be reused for a new text.

    The result is the minimum `clearance`, which is how far the scores could move without changing
    the decision. A less similar text can have more different scores, so it needs more clearance.
    The result is proportional to `sqrt(1 - similarity²)`, the sine of the angle between the texts'
    vectors.
    """
    unlike = max(0.0, 1 - similarity * similarity) / (1 - SIMILARITY * SIMILARITY)
    return options.margin * math.sqrt(unlike)


@dataclass(frozen=True, slots=True)
class RouteCacheStats(JSONFields):
    """Statistics of the route cache. Rates are from 0 to 1, or None if unknown."""

    JSON_PROPERTIES = ("hit_rate", "false_rate", "false_rate_at_most")

    entries: int
    exact: int
    """The number of cache hits for an identical text."""
    similar: int
    """The number of cache hits for a text that was similar but not identical."""
    misses: int
    guarded: dict[str, int] = field(default_factory=dict)
    """How many similar cached texts were rejected, by the guard that rejected them.

    A guard is a check such as "both texts contain the same numbers". A rejection causes a miss
    unless another cached text matches.
    """
    checked: int = 0
    """The number of cache hits for similar texts that were verified by routing the text again."""
    wrong: int = 0
    """The number of verified hits that had the wrong route and were corrected."""

    @property
    def hit_rate(self) -> float | None:
        """The fraction of lookups that were hits, whether exact or similar."""
        return _share(self.exact + self.similar, self.exact + self.similar + self.misses)

    @property
    def false_rate(self) -> float | None:
        """The fraction of spot-checked cache hits that had the wrong route.

        Only hits for similar texts are checked, because hits for identical texts cannot be wrong.
        """
        return _share(self.wrong, self.checked)

    @property
    def false_rate_at_most(self) -> float | None:
        """The upper bound of `false_rate` at 95% confidence."""
        if not self.checked:
            return None
        _, upper_bound = wilson_interval(self.wrong, self.checked)
        return upper_bound


@dataclass(slots=True)
class _Entry:
    decision: RouteDecision
    same: RouteDecision
    """The copy of the decision that is returned for an exact hit."""
    row: int
    signature: key_terms.Signature
    clearance: float
    """How much the scores may change before the route changes."""


class RouteCache:
    """An LRU cache of routing decisions for one version of the routes. Not thread-safe."""

    def __init__(self, settings: RouteCacheOptions) -> None:
        self._settings = settings
        self._guards = tuple(settings.guards)
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        self._keys: dict[int, bytes] = {}
        """Maps each row of `_vectors` to the digest of its text."""
        self._vectors = VectorSearch()
        self._exact = self._similar = self._misses = self._checked = self._wrong = 0
        self._guarded: dict[str, int] = {}

    def get_exact(self, text: str) -> RouteDecision | None:
        """Returns the cached decision for exactly this text, or None."""
        key = digest(text)
        entry = self._entries.get(key)
        if entry is None:
            return None
        self._exact += 1
        self._entries.move_to_end(key)
        return entry.same

    def get_similar(
        self, text: str, vector: Matrix, decide: Callable[[], RouteDecision]
    ) -> RouteDecision | None:
        """Returns the cached decision for a similar text, or None.

        A sample of the hits is verified by calling `decide`, which routes the text again.
        """
        hit = self._find_similar(text, vector)
        if hit is None:
            self._misses += 1
            return None
        key, similarity = hit
        decision = self._entries[key].decision
        self._entries.move_to_end(key)
        every = self._settings.check_every
        must_verify = every and self._similar % every == 0
        self._similar += 1
        if must_verify:
            self._checked += 1
            fresh = decide()
            if fresh.route != decision.route:
                self._wrong += 1
                # Remove the wrong entry, unless `decide` has already evicted it (as with a cache
                # size of 1).
                if key in self._entries:
                    self._forget(key)
                return fresh
        rule = "nearest" if decision.rule == "phrase" else decision.rule
        return replace(decision, rule=rule, cached="similar", similarity=similarity)

    def add(self, text: str, vector: Matrix, decision: RouteDecision) -> None:
        """Caches a decision, evicting the least recently used entry if necessary."""
        if not self._settings.size:
            return
        key = digest(text)
        if key in self._entries:
            self._forget(key)
        while len(self._entries) >= self._settings.size:
            self._forget(next(iter(self._entries)))
        row = self._vectors.add(vector)
        self._keys[row] = key
        same = replace(decision, cached="exact")
        signature = key_terms.signature(text, self._guards)
        self._entries[key] = _Entry(decision, same, row, signature, clearance(decision))

    def clear(self) -> None:
        """Removes all cached decisions, but keeps the statistics."""
        self._entries.clear()
        self._keys.clear()
        self._vectors = VectorSearch()

    def report(self) -> RouteCacheStats:
        """Returns the counts of hits, misses and wrong hits."""
        return RouteCacheStats(
            entries=len(self._entries),
            exact=self._exact,
            similar=self._similar,
            misses=self._misses,
            guarded=dict(self._guarded),
            checked=self._checked,
            wrong=self._wrong,
        )

    def _find_similar(self, text: str, vector: Matrix) -> tuple[bytes, float] | None:
        """Returns the key and similarity of the closest cached text with a reusable decision."""
        if self._settings.similarity > 1:
            return None
        similar = self._vectors.near(vector, self._settings.similarity)
        if not similar:
            return None
        signature = key_terms.signature(text, self._guards)
        for row, score in similar[:_CHECKED_MAX]:
            key = self._keys[row]
            entry = self._entries[key]
            guard = key_terms.differs(signature, entry.signature, self._guards)
            if guard is None and entry.clearance < needed_clearance(self._settings, score):
                guard = MARGIN
            if guard is None:
                return key, score
            self._guarded[guard] = self._guarded.get(guard, 0) + 1
        return None

    def _forget(self, key: bytes) -> None:
        entry = self._entries.pop(key)
        del self._keys[entry.row]
        self._vectors.remove(entry.row)


def digest(text: str) -> bytes:
    """Returns a digest that identifies a text."""
    return blake2b(text.encode("utf-8", "surrogatepass"), digest_size=16).digest()


def clearance(decision: RouteDecision) -> float:
    """Returns how much the scores could change without changing the decision."""
    if not decision.candidates:
        return 1.0
    best = decision.candidates[0]
    from_threshold = abs(best.score - best.threshold)
    if decision.rule == "phrase" or not best.near:
        return from_threshold
    return min(from_threshold, decision.margin)


def _share(part: int, total: int) -> float | None:
    return part / total if total else None


def _check_number(option: str, value: Any) -> None:
    if not is_number(value):
        raise InvalidOption(f"{option}={value!r} is not a number.", option=option)
