"""Memory rows in SQLite: a file for the cold tier, or in memory as a client's warm index.

Words are found by FTS5 and scored by BM25. Vectors are compared with numpy, because many builds of
Python cannot load extensions of SQLite. Each process therefore caches the vectors, quantized to one
byte per dimension.
"""

from __future__ import annotations

import json
import os
import secrets
import sqlite3
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from operator import methodcaller
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet

from coordq.base import clock, features
from coordq.base.process_local import ProcessLock
from coordq.coordination.memory.stores.model import (
    ALL_ROWS,
    COLUMNS,
    ROW_FIELDS,
    TOMBSTONE_US,
    MemoryRow,
    RowFilter,
    rank_by_cosine,
    unpack_vector,
)
from coordq.coordination.memory.stores.terms import indexed_terms, query_terms
from coordq.errors import ColdStoreUnreachable, InvalidSetting

IN_MEMORY: Final = ":memory:"
BUSY_TIMEOUT_S: Final = 5.0
NO_FULL_TEXT: Final = (
    "This Python's SQLite has no full-text search (FTS5), which memory needs. "
    "Use a Python from python.org, uv or your system's packages."
)
_SEPARATOR: Final = "\x1f"

# Filters scan the `entries` table. To keep that table small, large values are stored in other
# tables and joined by the row number `n`.
_SCHEMA: Final = """
BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS entries (
    n INTEGER PRIMARY KEY, id TEXT UNIQUE NOT NULL, version INTEGER, type TEXT, scope TEXT,
    namespace TEXT, tags TEXT, importance REAL, agreement REAL, hidden INTEGER,
    embedder TEXT NOT NULL DEFAULT '', vector_key INTEGER UNIQUE);
CREATE INDEX IF NOT EXISTS by_version ON entries (version);
CREATE INDEX IF NOT EXISTS by_embedder ON entries (embedder);
CREATE TABLE IF NOT EXISTS bodies (n INTEGER PRIMARY KEY, text TEXT, record TEXT);
CREATE TABLE IF NOT EXISTS vectors (key INTEGER PRIMARY KEY AUTOINCREMENT, vector BLOB);
CREATE VIRTUAL TABLE IF NOT EXISTS words USING fts5(terms, tokenize='porter ascii');
CREATE TABLE IF NOT EXISTS tombstones (id TEXT PRIMARY KEY, version INTEGER) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS tombstones_by_version ON tombstones (version);
CREATE TRIGGER IF NOT EXISTS delete_parts AFTER DELETE ON entries BEGIN
    DELETE FROM bodies WHERE n = old.n;
    DELETE FROM words WHERE rowid = old.n;
    DELETE FROM vectors WHERE key = old.vector_key;
END;
CREATE TABLE IF NOT EXISTS store AS SELECT '{identity}' AS identity;
PRAGMA user_version = 1;
COMMIT;
"""
_WITHOUT_VECTOR: Final = f"SELECT n, {COLUMNS} FROM entries CROSS JOIN bodies USING (n) WHERE "
_SELECT: Final = f"""
SELECT n, {COLUMNS}, embedder, coalesce(vector, x'')
FROM entries CROSS JOIN bodies USING (n) LEFT JOIN vectors ON key = vector_key WHERE """
_IN: Final = "IN (SELECT value FROM json_each(?))"
_stores: Final[WeakSet[SQLiteStore]] = WeakSet()
_stores_lock: Final = ProcessLock()
_forking: Final = threading.local()
BLOCK: Final = 128
"""How many vectors are compared at once. A block of this size fits into the CPU cache."""


def has_full_text() -> bool:
    """Whether this Python's SQLite can create an FTS5 table."""
    with closing(sqlite3.connect(IN_MEMORY)) as connection:
        try:
            connection.execute("CREATE VIRTUAL TABLE probe USING fts5(terms)")
        except sqlite3.DatabaseError:
            return False
    return True


class SQLiteStore:
    """Implements MemoryStoreProtocol. Processes on the same machine may share a database file.

    The first call opens the database, and raises InvalidSetting if SQLite has no full-text search.
    """

    def __init__(self, path: str | Path = IN_MEMORY) -> None:
        self._path = str(path)
        self._lock = threading.Lock()
        self._connection: sqlite3.Connection | None = None
        self._cache = VectorCache()
        self._pid = 0
        """The process that uses the lock and the connection; 0 before the first call."""
        with _stores_lock:
            _stores.add(self)

    def identity(self) -> str:
        with self._transaction() as db:
            return str(db.execute("SELECT identity FROM store").fetchone()[0])

    def put(self, rows: Iterable[MemoryRow]) -> None:
        newest = {row.id: row for row in sorted(rows, key=lambda row: row.version)}
        with self._transaction("IMMEDIATE") as db:
            _put(db, newest)

    def get(self, ids: Iterable[str]) -> dict[str, MemoryRow]:
        with self._transaction() as db:
            return {row.id: row for row in _rows(db, f"id {_IN}", json.dumps([*ids])).values()}

    def delete(self, ids: Iterable[str]) -> None:
        """Deletes rows without writing tombstones.

        Used by the local search index, which needs none.
        """
        with self._transaction("IMMEDIATE") as db:
            db.execute(f"DELETE FROM entries WHERE id {_IN}", [json.dumps([*ids])])

    def forget(self, versions: Mapping[str, int]) -> None:
        with self._transaction("IMMEDIATE") as db:
            oldest = min(versions.values(), default=0) - TOMBSTONE_US
            db.execute("DELETE FROM tombstones WHERE version < ?", [oldest])
            db.executemany("DELETE FROM entries WHERE id = ? AND version <= ?", versions.items())
            db.executemany(
                "INSERT INTO tombstones VALUES (?, ?) ON CONFLICT (id) "
                "DO UPDATE SET version = max(version, excluded.version)",
                versions.items(),
            )

    def match(self, text: str, where: RowFilter, limit: int) -> list[tuple[MemoryRow, float]]:
        condition, values = _condition(where)
        query = " OR ".join(f'"{term}"' for term in query_terms(text))
        with self._transaction() as db:
            if not text.strip():
                newest = f"{condition} ORDER BY version DESC LIMIT ?"
                rows = _rows(db, newest, *values, limit, select=_WITHOUT_VECTOR)
                return [(row, 0.0) for row in rows.values()]
            if not query:
                return []
            scores = db.execute(  # CROSS JOIN forces SQLite to search the full-text index first.
                "SELECT n, -bm25(words) AS score FROM words CROSS JOIN entries ON n = words.rowid "
                f"WHERE words MATCH ? AND {condition} ORDER BY score DESC, version DESC LIMIT ?",
                [query, *values, limit],
            ).fetchall()
            rows = _rows(db, f"n {_IN}", json.dumps([n for n, _ in scores]), select=_WITHOUT_VECTOR)
        return [(rows[n], score) for n, score in scores if n in rows]

    def nearest(
        self, vector: bytes, embedder: str, where: RowFilter, limit: int
    ) -> list[tuple[MemoryRow, float]]:
        if not any(vector):
            return []
        with self._transaction() as db:
            cache = self._current_cache(db, embedder, len(vector))
            # The cache only estimates the cosine similarity, so fetch a few extra rows and then
            # rank them exactly.
            wanted = limit + 10
            keys = _nearest_matching_keys(db, cache.estimate(vector), where, wanted)
            rows = _rows(db, f"vector_key {_IN}", json.dumps(keys)).values()
        return rank_by_cosine(rows, vector)[:limit]

    def unembedded(self, embedder: str, limit: int) -> list[MemoryRow]:
        # Query with `<` and `>`, because `!=` cannot use the index.
        with self._transaction() as db:
            rows = _rows(db, "embedder < ? LIMIT ?", embedder, limit)
            rows |= _rows(db, "embedder > ? LIMIT ?", embedder, limit - len(rows))
        return list(rows.values())

    def set_vectors(self, embedder: str, vectors: Mapping[str, bytes]) -> None:
        with self._transaction("IMMEDIATE") as db:
            for row_id, vector in vectors.items():
                _set_vector(db, row_id, embedder, vector)

    def page(self, after_id: str, limit: int, where: RowFilter = ALL_ROWS) -> list[MemoryRow]:
        condition, values = _condition(where)
        following = f"{condition} AND id > ? ORDER BY id LIMIT ?"
        with self._transaction() as db:
            return list(_rows(db, following, *values, after_id, limit).values())

    def close(self) -> None:
        self._check_fork()
        with self._lock:
            if self._connection is not None:
                self._connection.close()
            self._connection = None
            self._cache = VectorCache()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keeps the SQLite file closed within the block.

        It first waits for any running call to finish. New calls wait until the block ends.
        """
        # There is nothing to pause if this process inherited the store and has not used it yet.
        if self._pid != os.getpid():
            yield
            return
        with self._lock:
            self._close_file()
            yield

    def _close_file(self) -> None:
        if self._connection is not None and self._path != IN_MEMORY:
            self._connection.close()
            self._connection = None

    def _check_fork(self) -> None:
        """Closes inherited connections to this file, in case a fork bypassed Python's fork hooks.

        Other `SQLiteStore` objects for the same file are closed too, because all connections in a
        process share SQLite's lock state for that file.
        """
        if self._pid == os.getpid():
            return
        with _stores_lock:
            is_file = self._path != IN_MEMORY
            same_file = [one for one in _stores if one._path == self._path] if is_file else [self]  # noqa: SLF001
            for store in same_file:
                store._close_inherited_file()  # noqa: SLF001 - of this class

    def _close_inherited_file(self) -> None:
        if self._pid == os.getpid():
            return
        # Fail if the process was forked during a transaction. Closing the inherited connection
        # would roll back the parent process's transaction.
        if self._lock.locked():
            raise ColdStoreUnreachable(
                f"The SQLite store {self._path} cannot be used: this process was forked while a "
                "thread was using it. Load the application after the fork, as with uWSGI's "
                "lazy-apps.",
                store=self._path,
            )
        self._close_file()
        self._pid = os.getpid()

    @contextmanager
    def _transaction(self, mode: str = "DEFERRED") -> Iterator[sqlite3.Connection]:
        self._check_fork()
        with self._lock:
            try:
                db = self._connection = self._connection or _connect(self._path)
                with db:
                    db.execute(f"BEGIN {mode}")
                    yield db
            except (sqlite3.DatabaseError, OSError) as error:
                raise ColdStoreUnreachable(
                    f"The SQLite store {self._path} cannot be used: {error}. Check the file, its "
                    "folder and the free space.",
                    store=self._path,
                ) from error

    def _current_cache(self, db: sqlite3.Connection, embedder: str, size: int) -> VectorCache:
        """Adds new vectors to the cache, or rebuilds the cache if half of its rows were deleted."""
        (rows,) = db.execute("SELECT count(*) FROM entries").fetchone()
        if self._cache.kind != (embedder, size) or self._cache.rows > 2 * rows + BLOCK:
            self._cache = VectorCache(embedder, size)
        added = db.execute(
            "SELECT key, vector FROM vectors CROSS JOIN entries ON key = vector_key WHERE key > ? "
            "AND embedder = ? AND typeof(vector) = 'blob' AND vector > x'' "
            "AND length(vector) % ? = 0 ORDER BY key",
            [self._cache.last_key, embedder, size],
        )
        while block := added.fetchmany(BLOCK):
            self._cache.extend(block)
        return self._cache


def _before_fork() -> None:
    """Closes all SQLite files before a fork.

    If a file stayed open, SQLite in the child would believe that it holds file locks, although
    locks are not inherited. The parent could then delete the write-ahead log while the child is
    writing to it.

    Unlike `_check_fork`, this hook can wait for other threads to finish their SQLite calls.
    """
    held = _forking.held = ExitStack()
    held.enter_context(features.loading.get())  # Every fork takes this lock first.
    held.enter_context(_stores_lock.get())
    for store in list(_stores):
        held.enter_context(store.paused())


def _after_fork() -> None:
    vars(_forking).pop("held", ExitStack()).close()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork)


def _connect(path: str) -> sqlite3.Connection:
    if not has_full_text():
        raise InvalidSetting(NO_FULL_TEXT, sqlite=sqlite3.sqlite_version)
    is_new = path != IN_MEMORY and not Path(path).exists()
    db = sqlite3.connect(
        path, timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False
    )
    try:
        if is_new:
            Path(path).chmod(0o600)
        # methodcaller is faster than a lambda.
        db.text_factory = methodcaller("decode", "utf-8", "replace")
        # Sync each commit to disk, because an entry's content is deleted from Redis as soon as it
        # is committed here.
        db.execute("PRAGMA synchronous = FULL")
        db.execute("PRAGMA temp_store = MEMORY")
        db.execute("PRAGMA cache_size = -32000")  # A negative cache size is in KiB.
        if not db.execute("PRAGMA user_version").fetchone()[0]:
            _use_write_ahead_log(db)
            db.executescript(_SCHEMA.format(identity=secrets.token_hex(8)))
    except BaseException:
        db.close()
        raise
    return db


def _use_write_ahead_log(db: sqlite3.Connection) -> None:
    """Enables WAL mode, so that a frozen writer cannot block readers.

    SQLite ignores the busy timeout for this pragma, so we retry it ourselves.
    """
    deadline = clock.monotonic() + BUSY_TIMEOUT_S
    while True:
        try:
            db.execute("PRAGMA journal_mode = WAL")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or clock.monotonic() > deadline:
                raise
            time.sleep(0.01)
        else:
            return


def _put(db: sqlite3.Connection, rows: Mapping[str, MemoryRow]) -> None:
    """Stores each row, unless its version was forgotten or a newer version is stored."""
    ids = [json.dumps([*rows])]
    forgotten = dict(db.execute(f"SELECT id, version FROM tombstones WHERE id {_IN}", ids))
    columns = "id, n, version, embedder, vector_key, text"
    found = db.execute(
        f"SELECT {columns} FROM entries LEFT JOIN bodies USING (n) WHERE id {_IN}", ids
    )
    stored = {row_id: values for row_id, *values in found}
    (last,) = db.execute("SELECT coalesce(max(n), 0) FROM entries").fetchone()
    accepted: dict[int, MemoryRow] = {}
    entries = []
    needs_vector = []
    for new_n, row in enumerate(rows.values(), last + 1):
        as_new = (new_n, row.version, "", None, row.text)
        n, version, embedder, vector_key, text = stored.get(row.id, as_new)
        if version > row.version or forgotten.get(row.id, -1) >= row.version:
            continue
        accepted[n] = row
        tags = _SEPARATOR.join(("", *row.tags, ""))
        filtered = (row.type, row.scope, row.namespace, tags, row.importance, row.agreement)
        entries.append((n, row.id, row.version, *filtered, row.hidden, embedder, vector_key))
        if row.vector or text != row.text:
            needs_vector.append(row)
    # A row keeps its vector. REPLACE deletes the old row, but does not fire the trigger
    # `delete_parts`, which would delete the vector too.
    db.executemany("REPLACE INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", entries)
    bodies = ((n, row.text, row.record) for n, row in accepted.items())
    db.executemany("REPLACE INTO bodies VALUES (?, ?, ?)", bodies)
    for row in needs_vector:
        _set_vector(db, row.id, row.embedder if row.vector else "", row.vector)
    # Index the rows in order and with no other statement in between. Otherwise FTS5 would write a
    # separate index segment for each row.
    terms = ((n, indexed_terms(accepted[n])) for n in sorted(accepted))
    db.executemany("REPLACE INTO words (rowid, terms) VALUES (?, ?)", terms)


def _set_vector(db: sqlite3.Connection, row_id: str, embedder: str, vector: bytes) -> None:
    if old_key := db.execute("SELECT vector_key FROM entries WHERE id = ?", [row_id]).fetchone():
        db.execute("DELETE FROM vectors WHERE key = ?", old_key)
        key = db.execute("INSERT INTO vectors (vector) VALUES (?)", [vector]).lastrowid
        db.execute(
            "UPDATE entries SET embedder = ?, vector_key = ? WHERE id = ?", [embedder, key, row_id]
        )


def _nearest_matching_keys(
    db: sqlite3.Connection, estimates: CosineEstimates, where: RowFilter, wanted: int
) -> list[int]:
    """Returns the keys of the nearest vectors whose rows pass the filter.

    First applies the filter to just the nearest few rows, which is usually enough. If too few of
    them pass, filters the whole table.
    """
    condition, values = _condition(where)
    passing = f"SELECT vector_key FROM entries WHERE {condition} AND "
    for amount in (wanted + wanted // 4, 10 * wanted):
        best = estimates.best(amount)
        matches = db.execute(f"{passing} vector_key {_IN}", [*values, json.dumps(best)])
        allowed = {key for (key,) in matches}
        if len(allowed) >= wanted or len(best) < amount:
            return [key for key in best if key in allowed][:wanted]
    among = [key for (key,) in db.execute(f"{passing} +vector_key > 0", values)]
    return estimates.among(among).best(wanted)


def _rows(
    db: sqlite3.Connection, condition: str, *values: object, select: str = _SELECT
) -> dict[int, MemoryRow]:
    rows = {}
    for n, *columns in db.execute(select + condition, values):
        # `zip` is not strict, because some queries do not select the vector column.
        fields = dict(zip(ROW_FIELDS, columns, strict=False))
        fields["tags"] = tuple(str(fields["tags"]).split(_SEPARATOR)[1:-1])
        fields["hidden"] = bool(fields["hidden"])
        rows[n] = MemoryRow(**fields)
    return rows


def _condition(where: RowFilter) -> tuple[str, list[Any]]:
    """Returns the SQL condition of a filter, and its parameters."""
    parts: list[tuple[str, Any]] = [
        ("importance >= ?", where.min_importance or None),
        ("agreement >= ?", where.min_agreement),
        ("namespace = ?", where.namespace),
        (f"type {_IN}", json.dumps(where.types) if where.types else None),
        (
            f"(scope {_IN}{where.or_scope_prefixes})",
            json.dumps(where.scopes) if where.scopes else None,
        ),
        *(("instr(tags, ?)", f"{_SEPARATOR}{tag}{_SEPARATOR}") for tag in where.tags),
        *(("NOT instr(tags, ?)", f"{_SEPARATOR}{tag}{_SEPARATOR}") for tag in where.without_tags),
    ]
    used = [(text, value) for text, value in parts if value is not None]
    shown = "1 = 1" if where.with_hidden else "NOT hidden"
    return " AND ".join([shown, *(text for text, _ in used)]), [value for _, value in used]


@dataclass(frozen=True, slots=True)
class CosineEstimates:
    """Vector keys and their estimated cosines with one query, as parallel numpy arrays."""

    keys: Any
    cosines: Any

    def among(self, keys: list[int]) -> CosineEstimates:
        """Returns the estimates for the given keys only."""
        import numpy as np

        allowed = np.isin(self.keys, keys)
        return CosineEstimates(self.keys[allowed], self.cosines[allowed])

    def best(self, limit: int) -> list[int]:
        """Returns the keys of the `limit` most similar vectors, best first."""
        import numpy as np

        distances = -self.cosines
        chosen = np.arange(len(distances))
        if limit < len(distances):
            chosen = np.argpartition(distances, limit)[:limit]
        return list(self.keys[chosen[np.argsort(distances[chosen])]].tolist())


class VectorCache:
    """An append-only cache of vectors, quantized to int8, for estimating cosines quickly."""

    def __init__(self, embedder: str = "", size: int = 0) -> None:
        self.kind = (embedder, size)
        self._vector_bytes = size
        self.last_key = 0
        self.rows = 0
        """How many rows were added, including rows that the store has deleted since."""
        self._blocks: list[tuple[Any, ...]] = []
        """Each block is three parallel arrays: the vectors' keys, int8 values and scales."""

    def extend(self, vectors: list[tuple[int, bytes]]) -> None:
        """Appends up to BLOCK (key, packed vectors) pairs, which must be in ascending key order."""
        import numpy as np

        keys, packed = zip(*vectors, strict=True)
        matrix = unpack_vector(b"".join(packed)).reshape(-1, self._vector_bytes // 4)
        owners = np.repeat(keys, [len(vector) // self._vector_bytes for vector in packed])
        matrix = np.where(np.isfinite(matrix), matrix, 0)
        scales = np.maximum(np.abs(matrix).max(axis=1), 1e-9) / 127
        numbers = np.rint(matrix / scales[:, None]).astype(np.int8)
        block: tuple[Any, ...] = (owners, numbers, scales)
        if self._blocks and len(self._blocks[-1][0]) + len(owners) <= BLOCK:
            block = tuple(map(np.concatenate, zip(self._blocks.pop(), block, strict=True)))
        self._blocks.append(block)
        self.last_key = keys[-1]
        self.rows += len(keys)

    def estimate(self, vector: bytes) -> CosineEstimates:
        """Estimates each cached row's cosine with `vector`, using the row's best passage."""
        import numpy as np

        if not self._blocks:
            return CosineEstimates(np.empty(0, np.int64), np.empty(0, np.float32))
        query = unpack_vector(vector)
        keys, blocks, scales = zip(*self._blocks, strict=True)
        floats = np.empty((max(map(len, blocks)), len(query)), np.float32)
        products = []
        for numbers in blocks:
            block = floats[: len(numbers)]
            np.copyto(block, numbers)
            # Unlike a matrix product, `vecdot` starts no threads.
            products.append(np.vecdot(block, query))
        owners = np.concatenate(keys)
        cosines = np.concatenate(products) * np.concatenate(scales)
        starts = np.flatnonzero(np.diff(owners, prepend=0))
        return CosineEstimates(owners[starts], np.maximum.reduceat(cosines, starts))
