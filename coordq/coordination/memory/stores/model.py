"""The rows of a memory store, and what SQLite and Postgres both offer for them."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

COLUMNS: Final = (
    "id, version, text, type, scope, namespace, tags, importance, agreement, hidden, record"
)
"""The fields of a row before its vector, in their order, as both stores name them in SQL."""
TOMBSTONE_US: Final = 30 * 86_400 * 1_000_000
"""How long a store refuses old versions of a forgotten row. Versions are times in microseconds."""


@dataclass(frozen=True, slots=True)
class MemoryRow:
    """An entry in a store: what is searched and filtered, and a record that is only kept."""

    id: str
    version: int
    text: str
    type: str
    scope: str
    namespace: str = ""
    tags: tuple[str, ...] = ()
    importance: float = 0.5
    agreement: float | None = None
    hidden: bool = False
    record: str = ""
    embedder: str = ""
    vector: bytes = b""
    """See `pack_vector`. It is only compared with vectors of the same embedder."""


@dataclass(frozen=True, slots=True)
class RowFilter:
    """A row must have one of the types, one of the scopes and all tags; empty means any.

    Hidden rows pass only with `with_hidden`.
    """

    types: tuple[str, ...] = ()
    scopes: tuple[str, ...] = ()
    namespace: str | None = None
    tags: tuple[str, ...] = ()
    min_importance: float = 0.0
    min_agreement: float | None = None
    with_hidden: bool = False


ALL_ROWS: Final = RowFilter(with_hidden=True)


class MemoryStoreProtocol(Protocol):
    """Rows with search by words and by vectors.

    Every method blocks, is thread-safe, may be repeated, and raises ColdStoreUnreachable.
    """

    def identity(self) -> str:
        """A random id that the store got when it was created."""

    def put(self, rows: Iterable[MemoryRow]) -> None:
        """Stores rows durably, unless a newer version is stored or this one is forgotten.

        A row without a vector keeps the stored one while its text is the same.
        """

    def get(self, ids: Iterable[str]) -> dict[str, MemoryRow]:
        """The rows that exist, by id."""

    def forget(self, versions: Mapping[str, int]) -> None:
        """Deletes rows up to these versions, and refuses those versions from now on."""

    def match(self, text: str, where: RowFilter, limit: int) -> list[tuple[MemoryRow, float]]:
        """Rows with any word of a text, and their scores, best first; for "" the newest.

        The rows come without their vectors.
        """

    def nearest(
        self, vector: bytes, embedder: str, where: RowFilter, limit: int
    ) -> list[tuple[MemoryRow, float]]:
        """Rows with the most similar vectors of this embedder, and their cosines, best first."""

    def unembedded(self, embedder: str, limit: int) -> list[MemoryRow]:
        """Rows without a vector of this embedder."""

    def set_vectors(self, embedder: str, vectors: Mapping[str, bytes]) -> None:
        """Replaces the vectors of the rows that exist. b"" marks a row that can have none."""

    def page(self, after_id: str, limit: int, where: RowFilter = ALL_ROWS) -> list[MemoryRow]:
        """Rows in the order of their ids."""

    def close(self) -> None:
        """Closes the connection; the next call opens a new one."""


def rank_by_cosine(rows: Collection[MemoryRow], query: Any) -> list[tuple[MemoryRow, float]]:
    """Rows with their exact cosines to an unpacked vector, best first; not the damaged ones."""
    import numpy as np

    matrix = unpack_vector(b"".join(row.vector for row in rows)).reshape(len(rows), len(query))
    scored = zip(rows, np.vecdot(matrix, query).tolist(), strict=True)
    valid = [hit for hit in scored if math.isfinite(hit[1])]
    return sorted(valid, key=lambda hit: (-hit[1], hit[0].id))


def pack_vector(vector: Any) -> bytes:
    """A vector scaled to length 1, as little-endian float32."""
    import numpy as np

    numbers = np.asarray(vector, dtype=np.float64)
    return bytes((numbers / (np.linalg.norm(numbers) or 1.0)).astype("<f4").tobytes())


def unpack_vector(packed: bytes) -> Any:
    """The numpy array of a packed vector."""
    import numpy as np

    return np.frombuffer(packed, dtype="<f4")
