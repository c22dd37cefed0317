"""A matrix of vectors that are compared with one, with exact scores.

Vectors are stored as whole numbers of length `SCALE`. Their products stay below 2**24, so every sum
is exact in a float32, in any order: the scores do not depend on the order in which vectors were
added. The error of a cosine is about 0.0001, to which it is rounded.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from coordq.similarity.embedder import Matrix

SCALE: Final = 4000.0
"""The length of the stored vectors; rounding adds at most 64, and 4064 squared is below 2**24."""
DIGITS: Final = 4
_ONE: Final = 10.0**DIGITS
_INITIAL_ROWS: Final = 64
"""The initial number of rows; it doubles."""


class VectorMatrix:
    """Vectors in numbered slots; the lowest free slot is reused first."""

    def __init__(self) -> None:
        self._matrix: Any = None
        self._inverse: Any = None
        self._free: list[int] = []
        self._used: list[bool] = []

    def __len__(self) -> int:
        """The number of slots that a search compares, with free ones."""
        return len(self._used)

    def add(self, vector: Matrix) -> int:
        """Add a vector; returns its slot."""
        if self._free:
            slot = heappop(self._free)
        else:
            slot = len(self._used)
            self._reserve(slot, len(vector))
            self._used.append(True)
        self._used[slot] = True
        self._matrix[slot], self._inverse[slot] = whole(vector)
        return slot

    def remove(self, slot: int) -> None:
        """Remove the vector of a slot."""
        self._used[slot] = False
        self._matrix[slot] = 0
        self._inverse[slot] = 0
        heappush(self._free, slot)
        if slot == len(self._used) - 1:
            self._shrink()

    def scores(self, vector: Matrix) -> NDArray[Any]:
        """The cosine of each slot, to four digits; 0 for free slots and zero vectors."""
        import numpy as np

        if not self._used:
            return np.zeros(0)
        query, inverse = whole(vector)
        held = len(self._used)
        return cosines(self._matrix[:held], query, self._inverse[:held] * inverse)

    def _shrink(self) -> None:
        while self._used and not self._used[-1]:
            self._used.pop()
        self._free = [slot for slot in self._free if slot < len(self._used)]
        heapify(self._free)

    def _reserve(self, slot: int, dimensions: int) -> None:
        import numpy as np

        if self._matrix is None:
            self._matrix = np.zeros((_INITIAL_ROWS, dimensions), dtype=np.float32)
            self._inverse = np.zeros(_INITIAL_ROWS)
        elif slot == len(self._matrix):
            self._matrix = np.concatenate([self._matrix, np.zeros_like(self._matrix)])
            self._inverse = np.concatenate([self._inverse, np.zeros_like(self._inverse)])


def cosines(rows: Matrix, query: Matrix, inverses: NDArray[Any]) -> NDArray[Any]:
    """The cosine of each row; inverses: 1 / (product of the lengths)."""
    import numpy as np

    found: NDArray[Any] = np.vecdot(rows, query) * inverses
    found *= _ONE
    np.rint(found, out=found)
    found /= _ONE
    np.minimum(found, 1.0, out=found)
    np.maximum(found, -1.0, out=found)
    return found


def cosine(row: Matrix, query: Matrix, inverse: float) -> float:
    """The cosine of one row, exactly as `cosines` calculates it."""
    return max(-1.0, min(1.0, round(float(row @ query) * float(inverse) * _ONE) / _ONE))


def normalize(vectors: Matrix) -> Matrix:
    """A vector, or each row of a matrix, scaled to length 1; a zero vector stays one."""
    import numpy as np

    lengths = np.linalg.norm(vectors, axis=-1, keepdims=True)
    scaled: Matrix = (vectors / np.where(lengths, lengths, 1)).astype(np.float32)
    return scaled


def whole(vector: Matrix) -> tuple[Matrix, float]:
    """A vector scaled to whole numbers, and 1 / its length; zeros and 0 for a zero vector."""
    import numpy as np

    wide = vector.astype(np.float64)  # in which no square of a float32 overflows or vanishes
    length = float((wide * wide).sum()) ** 0.5
    if not length:
        return vector, 0.0
    wide *= SCALE / length
    np.rint(wide, out=wide)
    square = float((wide * wide).sum())
    return wide.astype(np.float32), square**-0.5
