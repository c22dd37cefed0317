"""The semantic router: from a text to a route, by phrase, by similarity, or the fallback."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from threading import Lock
from typing import TYPE_CHECKING, Any, Final

from coordq.errors import InvalidOption
from coordq.fleet.semantic.cache import RouteCache, RouteCacheOptions, RouteCacheStats
from coordq.fleet.semantic.decision import RouteCandidate, RouteDecision, Rule
from coordq.fleet.semantic.index import Index
from coordq.fleet.semantic.routes import Route, Routes, check_text, check_threshold, checked
from coordq.names import check_name
from coordq.number_validation import is_whole
from coordq.similarity.embedder import Embedding, choose, embedded
from coordq.similarity.tokenizer import folded

if TYPE_CHECKING:
    from coordq.similarity.embedder import Matrix

TOP_MAX: Final = 16
"""The most routes that one decision can name."""


class SemanticRouter:
    """Finds the route for a text, and caches decisions. Thread-safe.

    routes: phrases by name; see `update`. embedder: "lexical" (the default: words and parts of
    words, no meaning), "wordllama" (with coordq[semantic]), an object, or a function of a list of
    texts. threshold: the similarity that a route needs; by default that of the embedder. fallback:
    the route for texts that are similar to none; it need not be in `routes`. caching: how decisions
    are cached; `RouteCacheOptions(size=0)` for not at all.

    The same routes and text give the same decision, whatever the routes were before. Concurrent
    calls may call the embedder concurrently.

    Raises InvalidRoutes, InvalidName, InvalidSetting, InvalidEmbedding.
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
        """Find the route for a text.

        top: the most routes to name, 1 to 16. among: consider only these routes. fresh: make a new
        decision. With `among` or `fresh` the cache is not used.

        Raises InvalidArguments, PayloadTooLarge, InvalidOption, InvalidEmbedding.
        """
        check_text(text)
        check_top(top)
        only = None if among is None else frozenset(among)
        if fresh or only is not None:
            vector = self._embed_one(text)
            with self._lock:
                found = self._decide(text, vector, only)
        else:
            found = self._from_cache(text) or self._from_similar(text, self._embed_one(text))
        return found if len(found.routes) <= top else replace(found, routes=found.routes[:top])

    def report(self) -> RouteCacheStats:
        """The counts of the cache, with its hit rate and false-route rate."""
        with self._lock:
            return self._cache.report()

    # -- one decision --------------------------------------------------------------------------

    def _from_cache(self, text: str) -> RouteDecision | None:
        with self._lock:
            return self._cache.same(text)

    def _from_similar(self, text: str, vector: Matrix) -> RouteDecision:
        def decide() -> RouteDecision:
            decision = self._decide(text, vector)
            self._cache.keep(text, vector, decision)
            return decision

        with self._lock:
            return self._cache.like(text, vector, decide) or decide()

    def _decide(
        self, text: str, vector: Matrix, among: frozenset[str] | None = None
    ) -> RouteDecision:
        found = [self._candidate(*one) for one in self._index.nearest(vector, TOP_MAX, among)]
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

    def _embed_one(self, text: str) -> Matrix:
        vector: Matrix = self._embed([text])[0]
        return vector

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
        phrases = [phrase for route in new for phrase in route.texts]
        vectors: Any = self._embed(phrases) if phrases else ()
        matches = _by_phrase(wanted)
        with self._lock:
            self.version = version
            if not new and not gone:
                return False
            for name in gone:
                self._index.drop(name)
            at = 0
            for route in new:
                end = at + len(route.texts)
                self._index.put(route.name, route.texts, vectors[at:end])
                at = end
            self._routes, self._phrases = dict(wanted), matches
            self._cache.clear()
            return True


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
