"""The index of routes: finds the routes with the phrases most similar to a vector."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, Final

from coordq.fleet.routing.similarity.vector_search import DIGITS, VectorMatrix, normalize

if TYPE_CHECKING:
    from coordq.fleet.routing.similarity.embedder import Matrix

CENTROID_SHARE: Final = 0.7
"""The share of a route's centroid in its score; its most similar phrase has the rest."""
PHRASE_FLOOR: Final = 0.8
"""A route scores at least this share of its best phrase: varied phrases make a poor centroid."""


def centroid(phrases: Matrix, name: Matrix) -> Matrix:
    """The mean of a route's phrases, plus its name as far as that is similar to them.

    So "billing" adds to what the route means, and "worker-3" hardly does.
    """
    mean, name = normalize(normalize(phrases).sum(axis=0)), normalize(name)
    return mean + max(0.0, float(mean @ name)) * name


class Index:
    """Routes by name, with a vector for each phrase, and perhaps a centroid.

    The result of a search depends only on the present routes, not on their history.
    """

    def __init__(self) -> None:
        self._rows = VectorMatrix()
        self._phrases: dict[str, tuple[str, ...]] = {}
        self._slots: dict[str, list[int]] = {}
        self._numbers: dict[str, int] = {}
        self._names: list[str | None] = []
        self._free: list[int] = []
        self._owners: Any = None
        self._centroids: dict[int, int] = {}  # slots, by the number of the route

    def put(
        self, name: str, phrases: Sequence[str], vectors: Matrix, center: Matrix | None = None
    ) -> None:
        """Add or replace a route, with a vector for each phrase. center: its `centroid`."""
        self.drop(name)
        self._numbers[name] = number = self._next_number(name)
        self._phrases[name] = tuple(phrases)
        self._slots[name] = [self._rows.add(vector) for vector in vectors]
        self._set_owner(self._slots[name], number)
        if center is not None:
            self._centroids[number] = self._rows.add(center)
            self._set_owner([self._centroids[number]], -1)

    def drop(self, name: str) -> None:
        """Remove a route, if it exists."""
        for slot in self._slots.pop(name, ()):
            self._rows.remove(slot)
            self._owners[slot] = -1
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
        """The best routes as (score, name, phrase), best first; ties by name."""
        import numpy as np

        scores = self._rows.scores(vector)
        best = np.full(len(self._names), -2.0)
        owners = self._owners[: len(scores)] if len(scores) else np.zeros(0, dtype=np.intp)
        held = owners >= 0
        np.maximum.at(best, owners[held], scores[held])
        if self._centroids:
            numbers, slots = list(self._centroids), list(self._centroids.values())
            mixed = CENTROID_SHARE * scores[slots] + (1 - CENTROID_SHARE) * best[numbers]
            best[numbers] = np.maximum(mixed, PHRASE_FLOOR * best[numbers]).round(DIGITS)
        if among is not None:
            best[[n for n, name in enumerate(self._names) if name not in among]] = -2.0
        found = [(-float(best[n]), name) for n in _highest(best, limit) if (name := self._names[n])]
        return [
            (-score, name, self._best_phrase(name, scores)) for score, name in sorted(found)[:limit]
        ]

    def _best_phrase(self, name: str, scores: Any) -> str:
        """The most similar phrase of a route; the first of equal ones."""
        phrase_scores = [float(scores[slot]) for slot in self._slots[name]]
        return self._phrases[name][phrase_scores.index(max(phrase_scores))]

    def _next_number(self, name: str) -> int:
        if self._free:
            number = heappop(self._free)
            self._names[number] = name
            return number
        self._names.append(name)
        return len(self._names) - 1

    def _set_owner(self, slots: Sequence[int], number: int) -> None:
        import numpy as np

        missing = max(slots, default=0) + 1 - (0 if self._owners is None else len(self._owners))
        if self._owners is None:
            self._owners = np.full(max(64, missing), -1, dtype=np.intp)
        elif missing > 0:
            more = np.full(max(missing, len(self._owners)), -1, dtype=np.intp)
            self._owners = np.concatenate([self._owners, more])
        self._owners[list(slots)] = number


def _highest(best: Any, limit: int) -> list[int]:
    """The indexes of the `most` highest scores, and of all that tie with the last of them."""
    import numpy as np

    if limit < len(best):
        least = np.partition(best, len(best) - limit)[len(best) - limit]
        places = np.flatnonzero((best >= least) & (best > -2.0))  # noqa: PLR2004 - no score
    else:
        places = np.flatnonzero(best > -2.0)  # noqa: PLR2004 - no score
    return [int(place) for place in places]
