"""Evaluates a router on labelled texts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from benchmarks.routes.labelled_texts import KINDS, LabelledText
from coordq.base.json_fields import JSONFields
from coordq.fleet.routing.model import RouteDecision
from coordq.fleet.routing.router import SemanticRouter


@dataclass(frozen=True, slots=True)
class Misroute(JSONFields):
    """A text with a wrong route."""

    text: str
    wanted: str | None
    got: str | None
    score: float
    """The score of the best candidate."""


@dataclass(frozen=True, slots=True)
class RouterEvaluation(JSONFields):
    """Results for labelled texts. A text that only the fallback takes counts as not routed."""

    JSON_PROPERTIES = ("accuracy", "false_rate")

    texts: int
    right: int
    """Texts with the right route, or none if they belong to none."""
    taken: int
    """Texts for which a route reached its threshold."""
    wrong: int
    """Those of them with a wrong route."""
    among_three: float
    """The share of texts whose route is among the three best candidates."""
    by_kind: dict[str, float]
    """Accuracy by kind of text."""
    misses: tuple[Misroute, ...]

    @property
    def accuracy(self) -> float:
        """The share of texts with the right route, 0 to 1."""
        return self.right / self.texts if self.texts else 0.0

    @property
    def false_rate(self) -> float:
        """The share of wrong ones among the routed texts."""
        return self.wrong / self.taken if self.taken else 0.0


def evaluate_router(router: SemanticRouter, texts: Iterable[LabelledText]) -> RouterEvaluation:
    """Route labelled texts, and compare with the labels."""
    total: Counter[str] = Counter()
    right: Counter[str] = Counter()
    misses: list[Misroute] = []
    taken = wrong = close = belong = 0
    for sample in texts:
        decision = router.route(sample.text, fresh=True)
        matched = matched_route(decision)
        total[sample.kind] += 1
        right[sample.kind] += matched == sample.route
        taken += matched is not None
        wrong += matched is not None and matched != sample.route
        belong += sample.route is not None
        close += sample.route in {near.route for near in decision.candidates[:3]}
        if matched != sample.route:
            misses.append(Misroute(sample.text, sample.route, matched, decision.score))
    return RouterEvaluation(
        texts=total.total(),
        right=right.total(),
        taken=taken,
        wrong=wrong,
        among_three=close / belong if belong else 0.0,
        by_kind={kind: right[kind] / total[kind] for kind in KINDS if total[kind]},
        misses=tuple(misses),
    )


def matched_route(decision: RouteDecision) -> str | None:
    """The route that reached its threshold; None for the fallback."""
    return decision.route if decision.rule in ("phrase", "nearest") else None
