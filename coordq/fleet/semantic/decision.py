"""Routing decisions, with their reasons."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from coordq.json_fields import JSONFields

Rule: TypeAlias = Literal["phrase", "nearest", "fallback", "none"]
Cached: TypeAlias = Literal["no", "exact", "similar"]

CANDIDATES_SHOWN: Final = 5
"""Candidates that an explanation lists."""
_REASONS: Final = {
    "phrase": "the text is one of its phrases",
    "nearest": "it is the most similar route, and reaches its threshold",
    "fallback": "no route reaches its threshold, so the fallback is used",
    "none": "no route reaches its threshold, and there is no fallback",
}


@dataclass(frozen=True, slots=True)
class RouteCandidate(JSONFields):
    """A route with its similarity to the text."""

    JSON_PROPERTIES = ("near",)

    route: str
    score: float
    """Its similarity, from -1 to 1; scores of different embedders cannot be compared."""
    phrase: str
    """Its most similar phrase."""
    threshold: float
    """The score that it needs."""
    negated: bool = False
    """Whether a negation in the text rules it out, whatever its score."""

    @property
    def near(self) -> bool:
        """Whether it reaches its threshold, and is not ruled out."""
        return self.score >= self.threshold and not self.negated


@dataclass(frozen=True, slots=True)
class RouteDecision(JSONFields):
    """The route for a text."""

    JSON_PROPERTIES = ("score", "margin", "negated")

    route: str | None
    """The best route, else the fallback, else None."""
    routes: tuple[str, ...]
    """The routes that reach their threshold, best first, as many as requested; else the
    fallback."""
    rule: Rule
    """How `route` was chosen: by one of its phrases, by similarity, as the fallback; or none."""
    candidates: tuple[RouteCandidate, ...]
    """The most similar routes, best first, whether they reach their threshold or not; ties by
    name."""
    embedder: str
    version: int
    """The version of the routes."""
    cached: Cached = "no"
    """Whether the decision comes from the cache: for the same text (exact) or for a similar one."""
    similarity: float | None = None
    """The similarity to that text."""

    @property
    def score(self) -> float:
        """The score of the best candidate; 0 without routes."""
        return self.candidates[0].score if self.candidates else 0.0

    @property
    def margin(self) -> float:
        """How far the best candidate is ahead of the second."""
        second = self.candidates[1].score if len(self.candidates) > 1 else 0.0
        return round(self.score - second, 4)

    @property
    def negated(self) -> bool:
        """Whether no route was chosen because the text says what is not wanted."""
        return bool(self.candidates) and self.candidates[0].negated

    def explain(self) -> list[str]:
        """Explain the decision: the route, the rule, and each candidate."""
        reason = "the text says what is not wanted" if self.negated else _REASONS[self.rule]
        lines = [f"{self.route or 'no route'}: {reason}"]
        lines += [
            self._explain_candidate(place)
            for place in range(min(CANDIDATES_SHOWN, len(self.candidates)))
        ]
        if self.cached == "exact":
            lines.append("from the cache: the same text was routed before")
        elif self.cached == "similar":
            lines.append(
                f"from the cache: a text with similarity {self.similarity:.2f}, and the same "
                "numbers, names and negation, was routed before; the scores are its own"
            )
        lines.append(f"embedder {self.embedder}, version {self.version} of the routes")
        return lines

    def _explain_candidate(self, place: int) -> str:
        one = self.candidates[place]
        words = f'{one.route} {one.score:.4f} for "{one.phrase}"'
        if one.negated:
            return f"{words}: ruled out by a negation"
        if not one.near:
            return f"{words}: below its threshold {one.threshold:g}"
        if one.route in self.routes:
            return f"{words}: chosen"
        behind = self.score - one.score
        return (
            f"{words}: {behind:.4f} behind" if behind else f"{words}: the same score, later by name"
        )
