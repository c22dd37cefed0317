"""The semantic router, which finds the route that best matches a text, and its index.

A *route* is a name with example *phrases*. A text that equals a phrase gets that phrase's route.
Any other text gets the route with the best score, or the fallback route if no score is high enough.

An *embedder* turns phrases and texts into vectors. A route's *score* is the cosine similarity
between the text and the route's nearest phrase. A route may also have a *centroid*, which is the
mean of its phrase vectors. The similarity to the centroid is then mixed into the score.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, Final

from coordq.base.names import check_name
from coordq.base.number_validation import whole
from coordq.base.process_local import ProcessLock
from coordq.base.tokenizer import folded, words
from coordq.fleet.routing.cache import RouteCache, RouteCacheOptions, RouteCacheStats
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
from coordq.fleet.routing.similarity.vector_search import DIGITS, VectorMatrix, normalize

if TYPE_CHECKING:
    from coordq.fleet.routing.similarity.embedder import Matrix

TOP_MAX: Final = 16
"""The maximum number of routes in one decision."""
REST_MARGIN: Final = 0.1
"""The extra score that a route needs, above its threshold, if part of the text is negated.

In "do not refund it, send a new one", this applies to the score of "send a new one".
"""
FEW_ROUTES: Final = 25
"""With at most this many routes, the router uses the embedder's default score threshold.

More routes make an accidental match more likely, so the router then raises the threshold.
"""
RISE_PER_DOUBLING: Final = 0.08
"""How fast the default score threshold rises when there are more than FEW_ROUTES routes.

Each doubling of the route count adds this fraction of the gap between the embedder's threshold and
1. For example, a threshold of 0.5 becomes 0.54, and then 0.58.
"""
RISE_MAX: Final = 0.2
"""The cap on how far the default similarity threshold rises as routes are added.

The value is a fraction of the distance to 1, so a threshold of 0.5 rises to at most 0.6. The cap is
reached at about 140 routes. A higher threshold would reject valid texts.
"""

CENTROID_SHARE: Final = 0.7
"""The weight of a route's centroid (its mean phrase vector) in the route's score.

The best-matching phrase gets the remaining weight.
"""
PHRASE_FLOOR: Final = 0.8
"""A route's score is at least this fraction of the score of its best-matching phrase.

This floor is needed because the score is mostly based on the mean of the route's phrase vectors. If
the phrases are varied, a text can be far from that mean although it closely matches one phrase.
"""
_NO_SCORE: Final = -2.0
"""A score below every cosine, which marks a removed or excluded route."""
_NO_OWNER: Final = -1
"""Marks a row that holds no phrase: it is free, or holds a centroid."""


class SemanticRouter:
    """Finds the route for a text, and caches decisions. Thread-safe.

    A decision does not depend on the order in which routes were added or removed. Concurrent
    calls may call the embedder concurrently.

    A router needs no Redis. The default threshold is 0.2 for "lexical" and 0.26 for "semantic".
    Among many routes, some route is similar to almost any text, so with more than 25 routes it
    rises, up to 0.36 and 0.41. If your routes have many phrases, and a wrong route costs more than
    the fallback, begin with 0.5 for "semantic". A single route can have its own threshold, as in
    `{"texts": [...], "threshold": 0.8}`.

    Args:
        routes: Example texts by the name of their route; see `update`.
        embedder: "semantic" or the name of a fastembed model (with coordq[semantic]), "lexical"
            (which compares words and parts of words, not meaning), an object with `name`,
            `threshold` and `embed(texts)`, or a function of a list of texts. Defaults to
            COORDQ_ROUTING_EMBEDDER, or else to "semantic".
        threshold: The similarity that a route needs, from -1 to 1. By default it is the embedder's
            threshold, raised slightly if there are more than 25 routes.
        fallback: The route for texts that match no route. It need not be in `routes`.
        caching: How decisions are cached. `RouteCacheOptions(size=0)` disables the cache.

    Raises:
        InvalidInput: The routes are not valid (`invalid-routes`), or a name is not valid
            (`invalid-name`).
        InvalidSetting: The embedder cannot be loaded.
        CoordqError: The embedder has failed (`invalid-embedding`).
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
        self._has_default_threshold = threshold is None
        self.fallback = None if fallback is None else check_name("route", fallback)
        self.version = version
        self._routes: dict[str, Route] = {}
        self._phrases: dict[str, list[str]] = {}
        self._index = Index()
        self._dimensions: int | None = None
        self._cache = RouteCache(caching or RouteCacheOptions())
        self._lock = ProcessLock()  # Guards routes and cache. Never held while embedding.
        self._changing = ProcessLock()  # Serializes changes to the routes.
        self._replace(checked(routes or {}), version)

    def __len__(self) -> int:
        return len(self._routes)

    @property
    def routes(self) -> Mapping[str, Route]:
        """A copy of the routes by name."""
        with self._lock:
            return dict(sorted(self._routes.items()))

    def update(self, routes: Routes, version: int) -> bool:
        """Replaces all routes. Returns True if any route changed.

        Does nothing if the router already has routes with this `version`. Only the phrases of
        changed routes are embedded. Any change clears the cache.
        """
        with self._changing:
            if version == self.version and self._routes:
                return False
            return self._replace(checked(routes), version)

    def put(self, name: str, texts: Any) -> None:
        """Adds or replaces one route.

        `texts` is the route's phrases, or a dict such as `{"texts": [...], "threshold": 0.4}`.
        """
        with self._changing:
            self._replace(checked({**self._routes, name: texts}), self.version + 1)

    def drop(self, name: str) -> bool:
        """Removes a route. Returns False when it does not exist."""
        with self._changing:
            rest = {key: route for key, route in self._routes.items() if key != name}
            if len(rest) == len(self._routes):
                return False
            return self._replace(rest, self.version + 1)

    def route(
        self, text: str, *, top: int = 1, among: Collection[str] | None = None, fresh: bool = False
    ) -> RouteDecision:
        """Finds the route for a text. A negated request ("do not refund it") is not routed.

        Args:
            top: The maximum number of routes to return, from 1 to 16. Defaults to 1.
            among: Consider only these routes.
            fresh: Make a new decision. With `among` or `fresh` the cache is not used.

        Raises:
            InvalidArguments: The text is not valid.
            PayloadTooLarge: The value is too large.
            InvalidOption: An argument is not valid.
            CoordqError: The embedder has failed (`invalid-embedding`).
        """
        check_text(text)
        check_top(top)
        only = None if among is None else frozenset(among)
        use_cache = not fresh and only is None
        with self._lock:
            decision = self._cache.get_exact(text) if use_cache else None
        if decision is None:
            decision = self._from_vectors(text, only, use_cache=use_cache)
        if len(decision.routes) <= top:
            return decision
        return replace(decision, routes=decision.routes[:top])

    def report(self) -> RouteCacheStats:
        """Returns the cache statistics, including the hit rate and the false-route rate."""
        with self._lock:
            return self._cache.report()

    # -- Choosing a route --------------------------------------------------------------------------

    def _from_vectors(
        self, text: str, among: frozenset[str] | None, *, use_cache: bool
    ) -> RouteDecision:
        """Embeds a text and routes it, unless a similar text's decision is cached."""
        negated = split_negated(text)
        parts = [text] if negated is None else filter(None, [negated.unwanted, negated.rest])
        vectors = self._embed(list(parts))
        # The decision for a negated text, such as "do not refund it", may only be reused for an
        # identical text. Cache it under the zero vector, which is similar to no other vector.
        cached_as = vectors[0] if negated is None else vectors[0] * 0

        def decide() -> RouteDecision:
            if negated is None:
                nearest = self._nearest(vectors[0], among)
            else:
                nearest = self._nearest_wanted(negated, vectors, among)
            decision = self._decide(text, nearest, among)
            if use_cache:
                self._cache.add(text, cached_as, decision)
            return decision

        with self._lock:
            similar = self._cache.get_similar(text, cached_as, decide) if use_cache else None
            return similar or decide()

    def _nearest(self, vector: Matrix, among: frozenset[str] | None) -> list[RouteCandidate]:
        return [self._candidate(*match) for match in self._index.nearest(vector, TOP_MAX, among)]

    def _nearest_wanted(
        self, text: NegatedText, vectors: Matrix, among: frozenset[str] | None
    ) -> list[RouteCandidate]:
        """Returns the candidate routes for a negated request, such as "do not refund it".

        Args:
            vectors: The embedding of the negated part (`text.unwanted`), followed by the embedding
                of the rest of the request (`text.rest`), if any.
        """
        unwanted = self._nearest(vectors[0], among)
        if text.rest and unwanted:
            scores = {candidate.route: candidate.score for candidate in unwanted}
            wanted = [
                replace(candidate, negated=scores.get(candidate.route, -1) >= candidate.score)
                for candidate in self._nearest(vectors[1], among)
            ]
            best = wanted[0]
            refused = unwanted[0]
            other_subject = best.route != refused.route and best.score > refused.score
            is_clear = best.near and best.score >= best.threshold + REST_MARGIN
            if is_clear and (text.rest_asks or other_subject):
                return wanted
        # The text asks for something not to be done, so rule out every route. The exception is a
        # route whose best-matching phrase is itself negated, such as "do not send me mail".
        return [
            replace(
                candidate,
                negated=candidate.phrase != unwanted[0].phrase
                or not split_negated(candidate.phrase),
            )
            for candidate in unwanted
        ]

    def _decide(
        self, text: str, nearest: list[RouteCandidate], among: frozenset[str] | None
    ) -> RouteDecision:
        """Builds the routing decision for `text` from the `nearest` routes.

        A route with a phrase that equals `text` ranks above all routes that are merely similar.
        """
        routes_with_phrase = self._phrases.get(folded(text).strip(), ())
        matches = sorted(name for name in routes_with_phrase if among is None or name in among)
        exact = [self._candidate(1.0, name, text.strip()) for name in matches]
        similar = [candidate for candidate in nearest if candidate.route not in matches]
        candidates = (exact + similar)[:TOP_MAX]
        near = tuple(candidate.route for candidate in candidates if candidate.near)
        rule: Rule = "none"
        if near:
            rule = "phrase" if matches else "nearest"
        elif self.fallback is not None:
            near = (self.fallback,)
            rule = "fallback"
        return RouteDecision(
            route=near[0] if near else None,
            routes=near,
            rule=rule,
            candidates=tuple(candidates),
            embedder=self.embedder.name,
            version=self.version,
        )

    def _candidate(self, score: float, name: str, phrase: str) -> RouteCandidate:
        own = self._routes[name].threshold
        return RouteCandidate(name, score, phrase, self.threshold if own is None else own)

    def _embed(self, texts: list[str]) -> Matrix:
        """Embeds texts; all vectors of a router have the same length."""
        matrix = embedded(self.embedder, texts, self._dimensions)
        self._dimensions = matrix.shape[1]
        return matrix

    # -- Updating and embedding routes -------------------------------------------------------------

    def _replace(self, wanted: Mapping[str, Route], version: int) -> bool:
        """Replaces the routes. Texts are embedded first, so a failure changes nothing."""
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
            self._routes = dict(wanted)
            self._phrases = matches
            if self._has_default_threshold:
                self.threshold = default_threshold(self.embedder.threshold, wanted.values())
            self._cache.clear()
            return True

    def _embed_routes(self, routes: list[Route]) -> dict[str, tuple[Matrix, Matrix | None]]:
        """Returns each route's phrase vectors and centroid, by route name.

        The centroid is None unless the embedder is a `SentenceEncoder`.
        """
        phrases = [phrase for route in routes for phrase in route.texts]
        rest: Any = self._embed(phrases) if phrases else ()
        vectors = {}
        for route in routes:
            own = rest[: len(route.texts)]
            rest = rest[len(route.texts) :]
            center = None
            if isinstance(self.embedder, SentenceEncoder):
                center = centroid(own, self._embed([" ".join(words(route.name))])[0])
            vectors[route.name] = own, center
        return vectors


def _by_phrase(routes: Mapping[str, Route]) -> dict[str, list[str]]:
    """Maps each normalized phrase to the names of the routes that contain it."""
    matches: dict[str, list[str]] = {}
    for route in routes.values():
        for phrase in dict.fromkeys(folded(text).strip() for text in route.texts):
            matches.setdefault(phrase, []).append(route.name)
    return matches


def default_threshold(of_embedder: float, routes: Collection[Route]) -> float:
    """Returns the default similarity threshold, adjusted for the number of routes.

    With many routes, an unrelated text is more likely to resemble some route by chance. The
    embedder's threshold (`of_embedder`) is therefore raised as the number of routes grows. The
    constants were chosen on the validation texts of CLINC150 (Larson et al., 2019).
    """
    # Routes with identical phrases count once, because a duplicate does not make an accidental
    # match more likely.
    different = len({route.texts for route in routes})
    if different <= FEW_ROUTES:
        return of_embedder
    doublings = math.log2(different / FEW_ROUTES)
    rise = min(RISE_PER_DOUBLING * doublings, RISE_MAX)
    return round(of_embedder + rise * (1 - of_embedder), 3)


def check_top(top: Any) -> None:
    """Raises InvalidOption unless `top` is a valid number of routes to return."""
    whole("top", top, 1, TOP_MAX)


def centroid(phrases: Matrix, name: Matrix) -> Matrix:
    """Returns one vector that represents a whole route.

    This is the mean of the route's phrase vectors, plus the vector of the route's name. The more
    the name resembles the phrases, the more weight it gets. A descriptive name such as "billing"
    therefore contributes, while "worker-3" hardly does.
    """
    mean = normalize(normalize(phrases).sum(axis=0))
    name = normalize(name)
    return mean + max(0.0, float(mean @ name)) * name


class Index:
    """A vector index of routes.

    Each route has a vector for each example phrase, and optionally their mean (the centroid). The
    result of a search depends only on the present routes, not on earlier ones.

    Each vector is stored in a *row* of one matrix. Each route has a *number*, which is its index in
    the score arrays of a search. The rows and the number of a dropped route are reused.
    """

    def __init__(self) -> None:
        import numpy as np

        self._rows = VectorMatrix()
        self._phrases: dict[str, tuple[str, ...]] = {}
        self._phrase_rows: dict[str, list[int]] = {}
        self._numbers: dict[str, int] = {}
        self._names: list[str | None] = []
        self._free: list[int] = []
        self._owners: Any = np.zeros(0, dtype=np.intp)
        """For each row of the matrix of phrase vectors, the number of the phrase's route."""
        self._centroids: dict[int, int] = {}  # Maps a route's number to its centroid's row.

    def put(
        self, name: str, phrases: Sequence[str], vectors: Matrix, center: Matrix | None = None
    ) -> None:
        """Adds or replaces a route, with a vector for each phrase.

        Args:
            center: The route's centroid vector, if it has one.
        """
        self.drop(name)
        self._numbers[name] = number = self._next_number(name)
        self._phrases[name] = tuple(phrases)
        self._phrase_rows[name] = [self._rows.add(vector) for vector in vectors]
        self._set_owner(self._phrase_rows[name], number)
        if center is not None:
            self._centroids[number] = self._rows.add(center)
            self._set_owner([self._centroids[number]], _NO_OWNER)

    def drop(self, name: str) -> None:
        """Removes a route, if it exists."""
        for row in self._phrase_rows.pop(name, ()):
            self._rows.remove(row)
            self._owners[row] = _NO_OWNER
        self._phrases.pop(name, None)
        number = self._numbers.pop(name, None)
        if number is not None:
            if number in self._centroids:
                self._rows.remove(self._centroids.pop(number))
            self._names[number] = None
            heappush(self._free, number)

    def nearest(
        self, vector: Matrix, limit: int, among: frozenset[str] | None = None
    ) -> list[tuple[float, str, str]]:
        """Returns the best routes as (score, name, phrase), best first; ties by name."""
        import numpy as np

        scores = self._rows.scores(vector)
        owners = self._owners[: len(scores)]
        is_phrase = owners != _NO_OWNER
        # The best phrase score of each route, indexed by route number.
        best = np.full(len(self._names), _NO_SCORE)
        np.maximum.at(best, owners[is_phrase], scores[is_phrase])
        if self._centroids:
            numbers = list(self._centroids)
            rows = list(self._centroids.values())
            mixed = CENTROID_SHARE * scores[rows] + (1 - CENTROID_SHARE) * best[numbers]
            best[numbers] = np.maximum(mixed, PHRASE_FLOOR * best[numbers]).round(DIGITS)
        if among is not None:
            excluded = [number for number, name in enumerate(self._names) if name not in among]
            best[excluded] = _NO_SCORE

        by_name: dict[str, float] = {}
        for number in _highest(best, limit):
            if name := self._names[number]:
                by_name[name] = float(best[number])
        names = sorted(by_name, key=lambda name: (-by_name[name], name))[:limit]
        return [(by_name[name], name, self._best_phrase(name, scores)) for name in names]

    def _best_phrase(self, name: str, scores: Any) -> str:
        """Returns the most similar phrase of a route. On a tie, the first phrase wins."""
        phrase_scores = [float(scores[row]) for row in self._phrase_rows[name]]
        return self._phrases[name][phrase_scores.index(max(phrase_scores))]

    def _next_number(self, name: str) -> int:
        if self._free:
            number = heappop(self._free)
            self._names[number] = name
            return number
        self._names.append(name)
        return len(self._names) - 1

    def _set_owner(self, rows: Sequence[int], number: int) -> None:
        """Records which route some rows belong to, and grows the array if needed."""
        import numpy as np

        missing = max(rows, default=0) + 1 - len(self._owners)
        if missing > 0:
            more = np.full(max(missing, len(self._owners)), _NO_OWNER, dtype=np.intp)
            self._owners = np.concatenate([self._owners, more])
        self._owners[list(rows)] = number


def _highest(best: Any, limit: int) -> list[int]:
    """Returns the indexes of the `limit` highest scores in `best`.

    Scores that tie for the last place are all included, so there may be more than `limit` indexes.
    """
    import numpy as np

    is_chosen = best > _NO_SCORE
    if limit < len(best):
        lowest_chosen = np.partition(best, len(best) - limit)[len(best) - limit]
        is_chosen &= best >= lowest_chosen
    return [int(index) for index in np.flatnonzero(is_chosen)]
