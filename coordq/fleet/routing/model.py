"""Routes, their validation, and routing decisions with their reasons."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from coordq.base.json_fields import JSONFields
from coordq.base.names import check_name
from coordq.base.number_validation import is_number
from coordq.errors import InvalidArguments, InvalidInput, PayloadTooLarge

ROUTES_MAX: Final = 10_000
PHRASES_MAX: Final = 200
"""The maximum number of phrases in one route."""
PHRASE_MAX: Final = 1_000
"""The maximum length of a phrase, in characters."""
TEXT_MAX: Final = 16_384
"""The maximum length of a text to route, in characters."""
_KEYS: Final = ("texts", "threshold")

CANDIDATES_SHOWN: Final = 5
"""The number of candidates that `RouteDecision.explain` lists."""


@dataclass(frozen=True, slots=True)
class Route:
    """A destination for texts, such as an agent, a topic or a task."""

    name: str
    texts: tuple[str, ...]
    """Phrases that describe the route. Phrases that resemble real requests work best."""
    threshold: float | None = None
    """The minimum similarity for this route, from -1 to 1. None uses the router's threshold."""


type Routes = Mapping[str, Route | Iterable[str] | Mapping[str, Any]]
"""Maps route names to phrases, to `{"texts": [...], "threshold": 0.4}`, or to a `Route`."""


def checked(routes: Routes) -> dict[str, Route]:
    """Validates routes. Returns them by name, sorted. Raises InvalidInput (invalid-routes)."""
    if not isinstance(routes, Mapping):
        raise _invalid("", f"write texts by name, not {type(routes).__name__}")
    if len(routes) > ROUTES_MAX:
        raise _invalid("", f"{len(routes):,} routes are too many: write at most {ROUTES_MAX:,}")
    valid_routes = [checked_route(name, definition) for name, definition in routes.items()]
    return {route.name: route for route in sorted(valid_routes, key=lambda route: route.name)}


def checked_route(name: Any, definition: Any) -> Route:
    """Validates one route. Raises InvalidInput (invalid-routes)."""
    try:
        check_name("route", name)
    except InvalidInput as error:
        raise InvalidInput(str(error), code="invalid-routes", route=name) from error
    if isinstance(definition, Route):
        definition = {"texts": definition.texts, "threshold": definition.threshold}
    elif not isinstance(definition, Mapping):
        definition = {"texts": definition}
    for key in definition:
        if key not in _KEYS:
            raise _invalid(name, f"{key!r} is not known; known here: {', '.join(_KEYS)}")
    texts = _texts(name, definition.get("texts"))
    threshold = definition.get("threshold")
    return Route(name, texts, None if threshold is None else check_threshold(threshold, name))


def check_threshold(value: Any, route: str = "") -> float:
    """Validates a threshold and returns it as a float. Raises InvalidInput (invalid-routes)."""
    if not is_number(value, -1, 1):
        raise _invalid(route, f"threshold = {_excerpt(value)}: write a number from -1 to 1")
    return float(value)


def check_text(text: Any) -> str:
    """Validates a text for routing and returns it. Raises InvalidArguments or PayloadTooLarge."""
    if not isinstance(text, str):
        raise InvalidArguments(
            f"A text to route must be str, not {type(text).__name__}. Pass the readable text of "
            "the message.",
            kind=type(text).__name__,
        )
    if not text.strip():
        raise InvalidArguments("The text to be routed is empty.", kind="str")
    if len(text) > TEXT_MAX:
        raise PayloadTooLarge(
            f"A text of {len(text):,} characters is too long to be routed: at most {TEXT_MAX:,}. "
            "Pass its beginning, or a summary.",
            size=len(text),
            limit=TEXT_MAX,
        )
    return text


def _texts(name: str, value: Any) -> tuple[str, ...]:
    if isinstance(value, str) or not isinstance(value, Iterable) or isinstance(value, Mapping):
        raise _invalid(name, f'write a list of texts, ["..."], not {_excerpt(value)}')
    texts = tuple(value)
    if not texts:
        raise _invalid(name, "write at least one text that describes it")
    if len(texts) > PHRASES_MAX:
        raise _invalid(name, f"{len(texts)} texts are too many: write at most {PHRASES_MAX}")
    for text in texts:
        if not isinstance(text, str) or not text.strip():
            raise _invalid(name, f"{_excerpt(text)} is not text: write words that describe it")
        if len(text) > PHRASE_MAX:
            raise _invalid(
                name, f"a text of {len(text):,} characters is too long: at most {PHRASE_MAX:,}"
            )
    return tuple(dict.fromkeys(texts))


def _excerpt(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."  # noqa: PLR2004 - a line's worth


def _invalid(name: str, problem: str) -> InvalidInput:
    place = f"route {name}: " if name else "routes: "
    return InvalidInput(f"{place}{problem}.", code="invalid-routes", route=name)


type Rule = Literal["phrase", "nearest", "fallback", "none"]
type Cached = Literal["no", "exact", "similar"]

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
    """The route's similarity to the text, from -1 to 1. Not comparable across embedders."""
    phrase: str
    """The route's phrase that is most similar to the text."""
    threshold: float
    """The minimum score for this route to be chosen."""
    negated: bool = False
    """Whether a negation in the text rules out this route, regardless of its score."""

    @property
    def near(self) -> bool:
        """Whether this route matches the text.

        The score must reach the threshold, and no negation in the text may rule out the route.
        """
        return self.score >= self.threshold and not self.negated


@dataclass(frozen=True, slots=True)
class RouteDecision(JSONFields):
    """The result of routing a text, with the scores that explain it."""

    JSON_PROPERTIES = ("score", "margin", "negated")

    route: str | None
    """The best matching route. If no route matches, the fallback route or None."""
    routes: tuple[str, ...]
    """Up to `top` matching routes, best first.

    If no route matches, this contains only the fallback route, or is empty if there is no fallback.
    """
    rule: Rule
    """How `route` was chosen: phrase (exact match), nearest (similarity), fallback or none."""
    candidates: tuple[RouteCandidate, ...]
    """The most similar routes, best first, including routes below their threshold."""
    embedder: str
    version: int
    """The version of the router's routes when the decision was made."""
    cached: Cached = "no"
    """Whether the decision comes from the cache: for the same text (exact) or for a similar one."""
    similarity: float | None = None
    """The similarity to the cached text whose decision was reused, if `cached` is "similar"."""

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
        """Whether no route was chosen because the text is a negated request ("do not refund")."""
        return bool(self.candidates) and self.candidates[0].negated

    def explain(self) -> list[str]:
        """Explains the decision: the route, the rule, and each candidate."""
        reason = "the text says what is not wanted" if self.negated else _REASONS[self.rule]
        lines = [f"{self.route or 'no route'}: {reason}"]
        lines += map(self._explain_candidate, self.candidates[:CANDIDATES_SHOWN])
        if self.cached == "exact":
            lines.append("from the cache: the same text was routed before")
        elif self.cached == "similar":
            lines.append(
                f"from the cache: a text with similarity {self.similarity:.2f}, and the same "
                "numbers, names and negation, was routed before; the scores are from that text"
            )
        lines.append(f"embedder {self.embedder}, version {self.version} of the routes")
        return lines

    def _explain_candidate(self, candidate: RouteCandidate) -> str:
        words = f'{candidate.route} {candidate.score:.4f} for "{candidate.phrase}"'
        if candidate.negated:
            return f"{words}: ruled out by a negation"
        if not candidate.near:
            return f"{words}: below its threshold {candidate.threshold:g}"
        if candidate.route in self.routes:
            return f"{words}: chosen"
        behind = self.score - candidate.score
        return (
            f"{words}: {behind:.4f} behind" if behind else f"{words}: the same score, later by name"
        )
