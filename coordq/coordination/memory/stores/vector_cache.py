"""The vectors of an SQLite store in this process, with one byte for each number."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from coordq.coordination.memory.stores.model import unpack_vector

BLOCK: Final = 128
"""Vectors that are compared at once; so many fit into the processor's cache."""


@dataclass(frozen=True, slots=True)
class CosineEstimates:
    """The keys of vectors and their estimated cosines with one question, as numpy arrays."""

    keys: Any
    cosines: Any

    def among(self, keys: list[int]) -> CosineEstimates:
        """Only those of these keys."""
        import numpy as np

        allowed = np.isin(self.keys, keys)
        return CosineEstimates(self.keys[allowed], self.cosines[allowed])

    def best(self, limit: int) -> list[int]:
        """The keys of the most similar vectors, best first. It sorts only these."""
        import numpy as np

        distances = -self.cosines
        chosen = np.arange(len(distances))
        if limit < len(distances):
            chosen = np.argpartition(distances, limit)[:limit]
        return list(self.keys[chosen[np.argsort(distances[chosen])]].tolist())


class VectorCache:
    """Estimates cosines by scalar quantization. It only grows; its owner replaces it."""

    def __init__(self, embedder: str = "", size: int = 0) -> None:
        self.kind = (embedder, size)
        self.last_key = 0
        self._blocks: list[tuple[Any, ...]] = []

    def __len__(self) -> int:
        """The number of vectors, with those that the store has deleted since."""
        return sum(len(block[0]) for block in self._blocks)

    def extend(self, vectors: list[tuple[int, bytes]]) -> None:
        """Adds up to BLOCK packed vectors with their keys, which ascend."""
        import numpy as np

        keys, packed = zip(*vectors, strict=True)
        matrix = unpack_vector(b"".join(packed)).reshape(len(keys), -1)
        matrix = np.where(np.isfinite(matrix), matrix, 0)
        scales = np.maximum(np.abs(matrix).max(axis=1), 1e-9) / 127
        numbers = np.rint(matrix / scales[:, None]).astype(np.int8)
        block: tuple[Any, ...] = (np.array(keys), numbers, scales)
        if self._blocks and len(self._blocks[-1][0]) + len(keys) <= BLOCK:
            block = tuple(map(np.concatenate, zip(self._blocks.pop(), block, strict=True)))
        self._blocks.append(block)
        self.last_key = keys[-1]

    def estimate(self, vector: bytes) -> CosineEstimates:
        """Compares a packed vector with all."""
        import numpy as np

        if not self._blocks:
            return CosineEstimates(np.empty(0, np.int64), np.empty(0, np.float32))
        query = unpack_vector(vector)
        keys, blocks, scales = zip(*self._blocks, strict=True)
        floats, products = np.empty((BLOCK, len(query)), np.float32), []
        for numbers in blocks:
            block = floats[: len(numbers)]
            np.copyto(block, numbers)
            products.append(np.vecdot(block, query))
        return CosineEstimates(
            np.concatenate(keys), np.concatenate(products) * np.concatenate(scales)
        )
