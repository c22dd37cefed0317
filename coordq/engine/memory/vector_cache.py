"""The vectors of an SQLite store in this process, with one byte for each number."""

from __future__ import annotations

from typing import Any, Final

from coordq.engine.memory.rows import unpack_vector

BLOCK: Final = 256
"""Vectors that are compared at once; so many fit into the processor's cache."""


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

    def best(self, vector: bytes, limit: int, among: list[int] | None = None) -> list[int]:
        """The keys of the most similar vectors, best first."""
        import numpy as np

        if not self._blocks:
            return []
        query = unpack_vector(vector)
        held = np.concatenate([block[0] for block in self._blocks])
        allowed = None if among is None else np.isin(held, among)
        found, scores, start = [], [], 0
        for keys, numbers, scales in self._blocks:
            rows = slice(None) if allowed is None else allowed[start : start + len(keys)]
            start += len(keys)
            found.append(keys[rows])
            scores.append(np.vecdot(numbers[rows].astype(np.float32), query) * scales[rows])
        order = np.argsort(-np.concatenate(scores))[:limit]
        return list(np.concatenate(found)[order].tolist())
