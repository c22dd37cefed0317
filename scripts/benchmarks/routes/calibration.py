"""Computes thresholds from labelled texts, for an accepted share of wrong results.

A threshold that suits one embedder and one kind of text says nothing about others. So measure:
label some hundred texts of your own, choose the share of wrong routes that you accept, and take the
lowest threshold that keeps to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Final

from benchmarks.routes.labelled_texts import LabelledText
from coordq.base.confidence_interval import wilson_interval
from coordq.base.json_fields import JSONFields
from coordq.base.number_validation import is_number
from coordq.errors import InvalidOption
from coordq.fleet.routing.router import SemanticRouter
from coordq.fleet.routing.similarity import key_terms as similarity_guards
from coordq.fleet.routing.similarity.embedder import Embedding, choose, embedded
from coordq.fleet.routing.similarity.vector_search import VectorMatrix

FALSE_RATE: Final = 0.01
PAIRS_MAX: Final = 2_000_000
_SIMILARITY_MIN: Final = 0.5
"""Pairs that are less similar are never accepted."""

Scored = tuple[float, bool]


@dataclass(frozen=True, slots=True)
class Calibration(JSONFields):
    """A threshold, and its results for the labelled texts."""

    JSON_PROPERTIES = ("false_rate", "false_rate_at_most")

    threshold: float | None
    """The lowest threshold with an accepted error rate; None when there is none."""
    target: float
    """The accepted error rate."""
    considered: int
    """Number of texts or pairs."""
    taken: int
    """Those at or above the threshold."""
    wrong: int
    """Those of them that are wrong."""

    @property
    def false_rate(self) -> float:
        """The error rate at this threshold."""
        return self.wrong / self.taken if self.taken else 0.0

    @property
    def false_rate_at_most(self) -> float | None:
        """The upper bound of the error rate with a confidence of 95 %: few labels prove little."""
        return wilson_interval(self.wrong, self.taken)[1] if self.taken else None


def threshold_for(
    router: SemanticRouter, texts: Iterable[LabelledText], *, false_rate: float = FALSE_RATE
) -> Calibration:
    """The lowest similarity of a route at which at most this share of the texts is routed wrongly.

    The router's own threshold is not used. Raises InvalidOption.
    """
    target = _check_rate(false_rate)
    scored: list[Scored] = []
    for sample in texts:
        nearest = router.route(sample.text, fresh=True).candidates[:1]
        scored += [
            (match.score, match.route == sample.route) for match in nearest if not match.negated
        ]
    return _calibrate(scored, target, len(scored))


def similarity_for(
    pairs: Iterable[tuple[str, str, bool]],
    *,
    embedder: Embedding = None,
    guards: Iterable[str] = similarity_guards.ALL,
    false_rate: float = FALSE_RATE,
) -> Calibration:
    """Returns how similar two texts must be to share a route (`RouteCacheOptions.similarity`).

    Each of `pairs` has two texts, and whether they belong to the same route. Pairs that a guard
    separates are never accepted. Raises InvalidOption.
    """
    target = _check_rate(false_rate)
    names = similarity_guards.check_guards(guards)
    labelled = list(pairs)
    if len(labelled) > PAIRS_MAX:
        raise InvalidOption(
            f"{len(labelled):,} pairs are too many: pass at most {PAIRS_MAX:,}.", option="pairs"
        )
    texts = list(dict.fromkeys(text for first, other, _ in labelled for text in (first, other)))
    similarities = _similarities(texts, embedder)
    places = {text: place for place, text in enumerate(texts)}
    signatures = [similarity_guards.signature(text, names) for text in texts]
    scored: list[Scored] = []
    for left, other, same in labelled:
        first = places[left]
        second = places[other]
        score = float(similarities[first][second])
        if score >= _SIMILARITY_MIN and not similarity_guards.differs(
            signatures[first], signatures[second], names
        ):
            scored.append((score, same))
    return _calibrate(scored, target, len(labelled))


def _similarities(texts: Sequence[str], embedder: Embedding) -> list[Any]:
    """The similarities of all pairs of texts."""
    if not texts:
        return []
    vectors = embedded(choose(embedder), texts)
    rows = VectorMatrix()
    for vector in vectors:
        rows.add(vector)
    return [rows.scores(vector) for vector in vectors]


def _calibrate(scored: list[Scored], target: float, considered: int) -> Calibration:
    """The lowest score at which the error rate is accepted."""
    best = Calibration(None, target, considered, 0, 0)
    taken = wrong = 0
    for score, equals in groupby(sorted(scored, reverse=True), key=lambda pair: pair[0]):
        rights = [right for _, right in equals]
        taken += len(rights)
        wrong += rights.count(False)
        if wrong <= target * taken:
            best = Calibration(score, target, considered, taken, wrong)
    return best


def _check_rate(value: Any) -> float:
    if not is_number(value, 0) or value >= 1:
        raise InvalidOption(
            f"false_rate={value!r}: use a share from 0 to below 1, such as 0.01.",
            option="false_rate",
        )
    return float(value)
