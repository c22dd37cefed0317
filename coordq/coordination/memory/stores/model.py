"""The row type, filter and interface that the SQLite and Postgres stores share."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

from coordq.coordination.memory.model import MemoryEntry

COLUMNS: Final = (
    "id, version, text, type, scope, namespace, tags, importance, agreement, hidden, record"
)
"""The SQL columns for the fields of MemoryRow, in order, except `embedder` and `vector`."""
ROW_FIELDS: Final = (*COLUMNS.split(", "), "embedder", "vector")
PASSAGES_MAX: Final = 32
"""The maximum number of vectors per row."""
TOMBSTONE_US: Final = 30 * 86_400 * 1_000_000
"""How long a store rejects old versions of a forgotten row. Versions are times in microseconds."""


@dataclass(frozen=True, slots=True)
class MemoryRow:
    """An entry in a store: searchable and filterable columns, plus the opaque JSON `record`."""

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
    """One vector per passage, packed by `pack_vector`. All come from the same embedder."""


@dataclass(frozen=True, slots=True)
class RowFilter:
    """The conditions that the rows of a search or listing must meet.

    A row must have one of the types, one of the scopes, and all of the tags. An empty condition
    accepts every row. A scope that ends in `*` is a prefix. Hidden (superseded) rows pass only if
    `with_hidden` is set.
    """

    types: tuple[str, ...] = ()
    scopes: tuple[str, ...] = ()
    namespace: str | None = None
    tags: tuple[str, ...] = ()
    min_importance: float = 0.0
    min_agreement: float | None = None
    without_tags: tuple[str, ...] = ()
    with_hidden: bool = False
    matches_nothing: bool = False
    """True if the caller passed an empty list of types or scopes, so no store is queried."""

    @property
    def scope_prefixes(self) -> tuple[str, ...]:
        """The scopes that end in `*`, without that character."""
        return tuple(scope[:-1] for scope in self.scopes if scope.endswith("*"))

    @property
    def or_scope_prefixes(self) -> str:
        """The SQL `OR` clauses that match the scope prefixes.

        The prefixes are inserted without escaping, which is safe because scope names are validated.
        """
        prefixes = self.scope_prefixes
        return "".join(f" OR substr(scope, 1, {len(prefix)}) = '{prefix}'" for prefix in prefixes)

    def accepts(self, entry: MemoryEntry) -> bool:
        """Returns whether an entry matches. Ignores `min_agreement` and `without_tags`."""
        has_scope = entry.scope in self.scopes or entry.scope.startswith(self.scope_prefixes)
        return (
            self.namespace in {None, entry.namespace}
            and (not self.scopes or has_scope)
            and (not self.types or entry.type in self.types)
            and (self.with_hidden or not entry.superseded_by)
            and set(self.tags) <= set(entry.tags)
            and entry.importance >= self.min_importance
        )


ALL_ROWS: Final = RowFilter(with_hidden=True)


class MemoryStoreProtocol(Protocol):
    """A store of rows that supports full-text and vector search.

    Every method is blocking, thread-safe and idempotent, and may raise ColdStoreUnreachable.
    """

    def identity(self) -> str:
        """Returns the random ID that was generated when the store was created."""

    def put(self, rows: Iterable[MemoryRow]) -> None:
        """Stores rows durably. Skips a row if its version was forgotten, or is outdated.

        If a row has no vector and its text is unchanged, the previously stored vector is kept.
        """

    def get(self, ids: Iterable[str]) -> dict[str, MemoryRow]:
        """Returns the requested rows by ID, omitting rows that do not exist."""

    def forget(self, versions: Mapping[str, int]) -> None:
        """Deletes rows, and prevents the deleted versions from being stored again.

        `versions` maps each row ID to the newest version to forget.
        """

    def match(self, text: str, where: RowFilter, limit: int) -> list[tuple[MemoryRow, float]]:
        """Returns the rows that contain any word of `text` with their scores, best first.

        An empty `text` returns the newest rows. Vectors are not loaded.
        """

    def nearest(
        self, vector: bytes, embedder: str, where: RowFilter, limit: int
    ) -> list[tuple[MemoryRow, float]]:
        """Returns the rows nearest to `vector` for this embedder with their cosines, best first."""

    def unembedded(self, embedder: str, limit: int) -> list[MemoryRow]:
        """Returns rows that lack a vector from this embedder."""

    def set_vectors(self, embedder: str, vectors: Mapping[str, bytes]) -> None:
        """Replaces the vectors of existing rows. b"" marks a row that cannot be embedded."""

    def page(self, after_id: str, limit: int, where: RowFilter = ALL_ROWS) -> list[MemoryRow]:
        """Returns up to `limit` matching rows after `after_id`, ordered by ID."""

    def close(self) -> None:
        """Closes the connection; the next call opens a new one."""


def rank_by_cosine(rows: Iterable[MemoryRow], query: bytes) -> list[tuple[MemoryRow, float]]:
    """Returns each row with the highest cosine between its vectors and the query's, best first.

    Rows whose vector is missing, zero or corrupt are skipped.
    """
    import numpy as np

    asked = unpack_vector(query).reshape(len(split_vector(query)), 1, -1)
    size = asked.shape[-1]
    usable = [row for row in rows if any(row.vector) and len(row.vector) % (4 * size) == 0]
    matrix = unpack_vector(b"".join(row.vector for row in usable)).reshape(-1, size)
    # Score each stored row by its best passage. `matrix` has one vector for each passage, and
    # `starts` has the index of each row's first passage.
    starts = np.cumsum([0, *(len(row.vector) // (4 * size) for row in usable)])[:-1]
    # Unlike a matrix product, `vecdot` starts no threads.
    best = np.maximum.reduceat(np.vecdot(matrix, asked).max(axis=0), starts)
    valid = [hit for hit in zip(usable, best.tolist(), strict=True) if math.isfinite(hit[1])]
    return sorted(valid, key=lambda hit: (-hit[1], hit[0].id))


def pack_vector(vectors: Any) -> bytes:
    """Normalizes one or more vectors to unit length, and packs them as little-endian float32.

    Zero vectors are dropped. If all vectors are zero, a single zero vector is returned.
    """
    import numpy as np

    matrix = np.atleast_2d(np.asarray(vectors, dtype=np.float64))
    kept = matrix[matrix.any(axis=1)]
    scaled = kept / np.linalg.norm(kept, axis=1, keepdims=True)
    return bytes(scaled.astype("<f4").tobytes()) or bytes(4 * matrix.shape[1])


def split_vector(packed: bytes) -> list[bytes]:
    """Splits the output of `pack_vector` into its individual vectors.

    The number of vectors is not stored, but can be computed. Each is a unit vector, so the squares
    of its values sum to 1. The sum of all squares is therefore the number of vectors.
    """
    numbers = read_numbers(packed)
    count = round(math.hypot(*numbers) ** 2) if is_scaled(numbers) else 1
    size = len(packed) // count if count and len(numbers) % count == 0 else len(packed)
    return [packed[start : start + size] for start in range(0, len(packed), size or 1)]


def read_numbers(packed: bytes) -> tuple[float, ...]:
    """Unpacks a vector without numpy, since processes that lack numpy also move entries."""
    if len(packed) % 4:
        raise ValueError("a vector is cut off")
    return struct.unpack(f"<{len(packed) // 4}f", packed)


def is_scaled(numbers: Iterable[float]) -> bool:
    """Returns whether all numbers are from -1 to 1, as in a unit vector. NaN fails the check."""
    return all(-1.0 <= number <= 1.0 for number in numbers)


def unpack_vector(packed: bytes) -> Any:
    """The numpy array of a packed vector."""
    import numpy as np

    return np.frombuffer(packed, dtype="<f4")
