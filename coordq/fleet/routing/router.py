"""The semantic router: from a text to a route, by phrase, by similarity, or the fallback."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from threading import Lock
from typing import TYPE_CHECKING, Any, Final

from coordq.base.names import check_name
from coordq.base.number_validation import is_whole
from coordq.base.tokenizer import folded, words
from coordq.errors import InvalidOption
from coordq.fleet.routing.cache import RouteCache, RouteCacheOptions, RouteCacheStats
from coordq.fleet.routing.index import Index, centroid
from coordq.fleet.routing.model import (
    Route,
    RouteCandidate,
    RouteDecision,
    Routes,
    Rule,
    check_text,
    check_threshold,
    checked,
)
from coordq.fleet.routing.negation import NegatedText, split_negated
from coordq.fleet.routing.similarity.embedder import Embedding, choose, embedded
from coordq.fleet.routing.similarity.sentence_encoder import SentenceEncoder

if TYPE_CHECKING:
    from coordq.fleet.routing.similarity.embedder import Matrix

TOP_MAX: Final = 16
"""The most routes that one decision can name."""
REST_MARGIN: Final = 0.1
"""How far above the threshold the rest of a negated text must be."""


class SemanticRouter:
    """Finds the route for a text, and caches decisions. Thread-safe.

    routes: phrases by name; see `update`. embedder: "lexical" (the default: words and parts of
    words, no meaning), "semantic" (with coordq[semantic]), an object, or a function of a list of
    texts. threshold: the similarity that a route needs; by default that of the embedder. fallback:
    the route for texts that are similar to none; it need not be in `routes`. caching: how decisions
    are cached; `RouteCacheOptions(size=0)` for not at all.

    The same routes and text give the same decision, whatever the routes were before. Concurrent
    calls may call the embedder concurrently.

    Raises InvalidInput (invalid-routes, invalid-name), InvalidSetting, CoordqError
    (invalid-embedding).
    """

    def __init__(
        self,
        routes: Routes | None = None,
        *,
        embedder: Embedding = None,
        threshold: float | None = None,
        fallback: str | None = None,
        caching: RouteCacheOptions | None = None,
        version: int = 0,
    ) -> None:
        self.embedder = choose(embedder)
        self.threshold = check_threshold(
            self.embedder.threshold if threshold is None else threshold
        )
        self.fallback = None if fallback is None else check_name("route", fallback)
        self.version = version
        self._routes: dict[str, Route] = {}
        self._phrases: dict[str, list[str]] = {}
        self._index = Index()
        self._dimensions: int | None = None
        self._cache = RouteCache(caching or RouteCacheOptions())
        self._lock = Lock()  # for routes and cache; never held during a call of the embedder
        self._changing = Lock()  # for changes, one at a time
        self._replace(checked(routes or {}), version)

    def __len__(self) -> int:
        return len(self._routes)

    @property
    def routes(self) -> Mapping[str, Route]:
        """A copy of the routes by name."""
        with self._lock:
            return dict(sorted(self._routes.items()))

    def update(self, routes: Routes, version: int) -> bool:
        """Replace all routes; true when that changed anything.

        Only phrases of changed routes are embedded. If `version` is the present one, nothing is
        done. Changed routes clear the cache.
        """
        with self._changing:
            if version == self.version and self._routes:
                return False
            return self._replace(checked(routes), version)

    def put(self, name: str, texts: Any) -> None:
        """Add or replace one route: phrases, or `{"texts": [...], "threshold": 0.4}`."""
        with self._changing:
            self._replace(checked({**self._routes, name: texts}), self.version + 1)

    def drop(self, name: str) -> bool:
        """Remove a route; false when it does not exist."""
        with self._changing:
            rest = {key: route for key, route in self._routes.items() if key != name}
            return len(rest) < len(self._routes) and self._replace(rest, self.version + 1)

    def route(
        self, text: str, *, top: int = 1, among: Collection[str] | None = None, fresh: bool = False
    ) -> RouteDecision:
        """Find the route for a text. A negated request ("do not refund it") is not routed.

        top: the most routes to name, 1 to 16. among: consider only these routes. fresh: make a new
        decision. With `among` or `fresh` the cache is not used.

        Raises InvalidArguments, PayloadTooLarge, InvalidOption, CoordqError (invalid-embedding).
        """
        check_text(text)
        check_top(top)
        only = None if among is None else frozenset(among)
        use_cache = not fresh and only is None
        found = self._from_cache(text) if use_cache else None
        found = found or self._from_vectors(text, only, use_cache=use_cache)
        return found if len(found.routes) <= top else replace(found, routes=found.routes[:top])

    def report(self) -> RouteCacheStats:
        """The counts of the cache, with its hit rate and false-route rate."""
        with self._lock:
            return self._cache.report()

    # -- one decision --------------------------------------------------------------------------

    def _from_cache(self, text: str) -> RouteDecision | None:
        with self._lock:
            return self._cache.same(text)

    def _from_vectors(
        self, text: str, among: frozenset[str] | None, *, use_cache: bool
    ) -> RouteDecision:
        negated = split_negated(text)
        parts = [text] if negated is None else filter(None, [negated.unwanted, negated.rest])
        vectors = self._embed(list(parts))
        # A zero vector is similar to nothing: a negated text shares its decision with no other.
        cached_as = vectors[0] if negated is None else vectors[0] * 0

        def decide() -> RouteDecision:
            if negated is None:
                found = self._nearest(vectors[0], among)
            else:
                found = self._nearest_wanted(negated, vectors, among)
            decision = self._decide(text, found, among)
            if use_cache:
                self._cache.keep(text, cached_as, decision)
            return decision

        with self._lock:
            similar = self._cache.like(text, cached_as, decide) if use_cache else None
            return similar or decide()

    def _nearest(self, vector: Matrix, among: frozenset[str] | None) -> list[RouteCandidate]:
        return [self._candidate(*one) for one in self._index.nearest(vector, TOP_MAX, among)]

    def _nearest_wanted(
        self, text: NegatedText, vectors: Matrix, among: frozenset[str] | None
    ) -> list[RouteCandidate]:
        """The candidates for a negated text. vectors: of its unwanted part, and of any rest."""
        unwanted = self._nearest(vectors[0], among)
        if text.rest and unwanted:
            scores = {one.route: one.score for one in unwanted}
            wanted = [
                replace(one, negated=scores.get(one.route, -1) >= one.score)
                for one in self._nearest(vectors[1], among)
            ]
            best, refused = wanted[0], unwanted[0]
            other_subject = best.route != refused.route and best.score > refused.score
            is_clear = best.near and best.score >= best.threshold + REST_MARGIN
            if is_clear and (text.rest_asks or other_subject):
                return wanted
        # The nearest route may be meant for such texts: "do not send me mail".
        return [
            replace(one, negated=one.phrase != unwanted[0].phrase or not split_negated(one.phrase))
            for one in unwanted
        ]

    def _decide(
        self, text: str, found: list[RouteCandidate], among: frozenset[str] | None
    ) -> RouteDecision:
        own = self._phrases.get(folded(text).strip(), ())
        matches = sorted(name for name in own if among is None or name in among)
        candidates = self._phrases_first(matches, text, found)[:TOP_MAX]
        near = tuple(one.route for one in candidates if one.near)
        rule: Rule = "phrase" if matches else "nearest" if near else "none"
        if not near and self.fallback is not None:
            near, rule = (self.fallback,), "fallback"
        return RouteDecision(
            route=near[0] if near else None,
            routes=near,
            rule=rule,
            candidates=tuple(candidates),
            embedder=self.embedder.name,
            version=self.version,
        )

    def _phrases_first(
        self, matches: list[str], text: str, found: list[RouteCandidate]
    ) -> list[RouteCandidate]:
        """Put routes first that have the text as a phrase, with the highest score."""
        first = [self._candidate(1.0, name, text.strip()) for name in matches]
        return first + [one for one in found if one.route not in matches]

    def _candidate(self, score: float, name: str, phrase: str) -> RouteCandidate:
        own = self._routes[name].threshold
        return RouteCandidate(name, score, phrase, self.threshold if own is None else own)

    def _embed(self, texts: list[str]) -> Matrix:
        """Embed texts; all vectors of a router have the same length."""
        matrix = embedded(self.embedder, texts, self._dimensions)
        self._dimensions = matrix.shape[1]
        return matrix

    # -- the routes ----------------------------------------------------------------------------

    def _replace(self, wanted: Mapping[str, Route], version: int) -> bool:
        """Replace the routes. Texts are embedded first, so a failure changes nothing."""
        new = [route for name, route in wanted.items() if self._routes.get(name) != route]
        gone = [name for name in self._routes if name not in wanted]
        vectors = self._embed_routes(new)
        matches = _by_phrase(wanted)
        with self._lock:
            self.version = version
            if not new and not gone:
                return False
            for name in gone:
                self._index.drop(name)
            for route in new:
                self._index.put(route.name, route.texts, *vectors[route.name])
            self._routes, self._phrases = dict(wanted), matches
            self._cache.clear()
            return True

    def _embed_routes(self, routes: list[Route]) -> dict[str, tuple[Matrix, Matrix | None]]:
        """The vectors of each route's phrases; with the sentence encoder also its centroid."""
        phrases = [phrase for route in routes for phrase in route.texts]
        rest: Any = self._embed(phrases) if phrases else ()
        vectors = {}
        for route in routes:
            own, rest = rest[: len(route.texts)], rest[len(route.texts) :]
            center = None
            if isinstance(self.embedder, SentenceEncoder):
                center = centroid(own, self._embed([" ".join(words(route.name))])[0])
            vectors[route.name] = own, center
        return vectors


def _by_phrase(routes: Mapping[str, Route]) -> dict[str, list[str]]:
    """The names of routes by phrase."""
    matches: dict[str, list[str]] = {}
    for route in routes.values():
        for phrase in dict.fromkeys(folded(text).strip() for text in route.texts):
            matches.setdefault(phrase, []).append(route.name)
    return matches


def check_top(top: Any) -> None:
    """Validate the number of routes. Raises InvalidOption."""
    if not is_whole(top, 1, TOP_MAX):
        raise InvalidOption(f"top={top!r}: use a whole number from 1 to {TOP_MAX}.", option="top")
