"""Exact cosine similarity search over a matrix of vectors.

Vectors are scaled to the norm `SCALE` and rounded to integers. Their dot products stay below 2**24,
so float32 sums are exact and scores do not depend on the order in which vectors were added. Cosines
are accurate to about 0.0001, and are rounded to four digits.

To skip most comparisons, a search splits vectors into blocks of eight components. By the
Cauchy-Schwarz inequality, the dot product of the block norms is an upper bound on the similarity.
A vector is skipped if even this bound is too low, so no match is missed. With the lexical embedder,
only one or two vectors in a thousand remain to be compared.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from coordq.fleet.routing.similarity.embedder import Matrix

SCALE: Final = 4000.0
"""The norm to which vectors are scaled before their components are rounded to integers.

Rounding adds at most 64 to the norm. Dot products are thus at most 4064**2, which is below 2**24
and therefore exact in float32.
"""
DIGITS: Final = 4
_ROUNDING_FACTOR: Final = 10.0**DIGITS
_INITIAL_ROWS: Final = 64
"""The initial capacity of the matrix, which doubles whenever it is full."""

BLOCK: Final = 8
"""The number of vector components in a block.

A search first compares the norms of the blocks, to rule out most rows cheaply.
"""
_SHORT: Final = 256
"""Up to this many dimensions, `near` scores all rows, since pre-filtering saves no time."""
_SINGLE_MAX: Final = 8
"""The maximum number of candidate rows that `near` scores one by one.

For more rows, a single matrix product is faster.
"""
_TOLERANCE: Final = 10.0**-DIGITS
"""A safety margin against rounding errors in `near`.

`near` skips a row only if its best possible score misses the minimum score by more than this.
"""


class VectorMatrix:
    """Vectors in numbered rows; the lowest free row is reused first."""

    def __init__(self) -> None:
        self._matrix: Any = None
        self._inverse: Any = None
        """The reciprocal of the norm of each row's vector."""
        self._free: list[int] = []
        self._used: list[bool] = []

    def __len__(self) -> int:
        """Returns the number of rows that a search compares, including free rows."""
        return len(self._used)

    def add(self, vector: Matrix) -> int:
        """Adds a vector. Returns its row."""
        if self._free:
            row = heappop(self._free)
        else:
            row = len(self._used)
            self._reserve(row, len(vector))
            self._used.append(True)
        self._used[row] = True
        self._matrix[row], self._inverse[row] = quantize(vector)
        return row

    def remove(self, row: int) -> None:
        """Removes the vector of a row."""
        self._used[row] = False
        self._matrix[row] = 0
        self._inverse[row] = 0
        heappush(self._free, row)
        if row == len(self._used) - 1:
            self._shrink()

    def scores(self, vector: Matrix) -> NDArray[Any]:
        """Returns each row's cosine similarity to `vector`, rounded to four digits.

        Unused rows and zero vectors score 0.
        """
        import numpy as np

        if not self._used:
            return np.zeros(0)
        query, inverse = quantize(vector)
        held = len(self._used)
        return cosines(self._matrix[:held], query, self._inverse[:held] * inverse)

    def _shrink(self) -> None:
        """Drops the free rows at the end, so that searches compare fewer rows."""
        while self._used and not self._used[-1]:
            self._used.pop()
        self._free = [row for row in self._free if row < len(self._used)]
        heapify(self._free)

    def _reserve(self, row: int, dimensions: int) -> None:
        """Creates or doubles the arrays, if they are too short for `row`."""
        import numpy as np

        if self._matrix is None:
            self._matrix = np.zeros((_INITIAL_ROWS, dimensions), dtype=np.float32)
            self._inverse = np.zeros(_INITIAL_ROWS)
        elif row == len(self._matrix):
            self._matrix = np.concatenate([self._matrix, np.zeros_like(self._matrix)])
            self._inverse = np.concatenate([self._inverse, np.zeros_like(self._inverse)])


def cosines(rows: Matrix, query: Matrix, inverses: NDArray[Any]) -> NDArray[Any]:
    """Returns the cosine similarity of each row to `query`.

    For each row, `inverses` holds 1 / (row norm * query norm).
    """
    import numpy as np

    # Unlike a matrix product, `vecdot` starts no threads.
    scores: NDArray[Any] = np.vecdot(rows, query) * inverses
    # Round to DIGITS decimal places and clamp to [-1, 1]. Work in place to avoid allocations.
    scores *= _ROUNDING_FACTOR
    np.rint(scores, out=scores)
    scores /= _ROUNDING_FACTOR
    np.minimum(scores, 1.0, out=scores)
    np.maximum(scores, -1.0, out=scores)
    return scores


def cosine(row: Matrix, query: Matrix, inverse: float) -> float:
    """Returns the cosine of one row, exactly as `cosines` calculates it."""
    score = round(float(row @ query) * float(inverse) * _ROUNDING_FACTOR) / _ROUNDING_FACTOR
    return max(-1.0, min(1.0, score))


def normalize(vectors: Matrix) -> Matrix:
    """Scales a vector, or each row of a matrix, to length 1. Zero vectors are unchanged."""
    import numpy as np

    lengths = np.linalg.norm(vectors, axis=-1, keepdims=True)
    scaled: Matrix = (vectors / np.where(lengths, lengths, 1)).astype(np.float32)
    return scaled


def quantize(vector: Matrix) -> tuple[Matrix, float]:
    """Scales a vector to the norm SCALE, and rounds its components to integers.

    Returns (the rounded vector, 1 / its norm). For a zero vector, the second item is 0.
    """
    import numpy as np

    # In float64, squaring a float32 value cannot overflow or underflow.
    wide = vector.astype(np.float64)
    length = float((wide * wide).sum()) ** 0.5
    if not length:
        return vector, 0.0
    wide *= SCALE / length
    np.rint(wide, out=wide)
    square = float((wide * wide).sum())
    return wide.astype(np.float32), square**-0.5


class VectorSearch(VectorMatrix):
    """Vectors in numbered rows, with a fast search for similar ones."""

    def __init__(self) -> None:
        super().__init__()
        self._block_lengths: Any = None

    def add(self, vector: Matrix) -> int:
        """Adds a vector. Returns its row."""
        import numpy as np

        row = super().add(vector)
        lengths = _block_lengths(self._matrix[row])
        room = len(self._matrix)
        if self._block_lengths is None:
            self._block_lengths = np.zeros((room, len(lengths)), dtype=np.float32)
        elif len(self._block_lengths) < room:
            more = np.zeros((room - len(self._block_lengths), len(lengths)), dtype=np.float32)
            self._block_lengths = np.concatenate([self._block_lengths, more])
        self._block_lengths[row] = lengths
        return row

    def near(self, vector: Matrix, least: float) -> list[tuple[int, float]]:
        """Returns the rows whose similarity to `vector` is at least `least`, best first.

        `least` must be above 0. Ties are broken by row number.
        """
        import numpy as np

        held = len(self._used)
        if not held:
            return []
        query, inverse = quantize(vector)
        inverses = self._inverse[:held] * inverse
        if len(query) > _SHORT:
            upper_bounds = np.vecdot(self._block_lengths[:held], _block_lengths(query)) * inverses
            possible = np.nonzero(upper_bounds >= least - _TOLERANCE)[0].tolist()
            if len(possible) <= _SINGLE_MAX:
                scored = [
                    (row, cosine(self._matrix[row], query, inverses[row])) for row in possible
                ]
                matches = [(row, score) for row, score in scored if score >= least]
                return sorted(matches, key=_best_first)
        scores = cosines(self._matrix[:held], query, inverses)
        near = np.nonzero(scores >= least)[0]
        return sorted(zip(near.tolist(), scores[near].tolist(), strict=True), key=_best_first)


def _best_first(match: tuple[int, float]) -> tuple[float, int]:
    row, score = match
    return -score, row


def _block_lengths(numbers: Matrix) -> Matrix:
    """Splits a vector into blocks of BLOCK components, and returns each block's norm.

    The rounding error of the norms is smaller than the precision of similarity scores.
    """
    import numpy as np

    squares: Matrix = numbers * numbers
    if len(squares) % BLOCK:
        squares = np.concatenate([squares, np.zeros(-len(squares) % BLOCK, dtype=np.float32)])
    lengths: Matrix = np.sqrt(squares.reshape(-1, BLOCK).sum(axis=1))
    return lengths
