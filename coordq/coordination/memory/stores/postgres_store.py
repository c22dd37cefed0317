"""Memory rows in Postgres: words in a GIN index, vectors in an HNSW index of pgvector.

Only this module imports psycopg. Each namespace of coordq has a schema of its own.
"""

from __future__ import annotations

import hashlib
import math
import os
import re
import struct
from array import array
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

import psycopg
from psycopg.adapt import Dumper
from psycopg.conninfo import conninfo_to_dict

from coordq.base import clock
from coordq.base.process_local import ProcessLock
from coordq.coordination.memory.stores.model import (
    ALL_ROWS,
    COLUMNS,
    PASSAGES_MAX,
    ROW_FIELDS,
    TOMBSTONE_US,
    MemoryRow,
    RowFilter,
    rank_by_cosine,
    split_vector,
)
from coordq.coordination.memory.stores.terms import indexed_terms, query_terms
from coordq.errors import ColdStoreUnreachable, InvalidSetting

TIMEOUT_S: Final = 10.0
INDEXED_DIMENSIONS_MAX: Final = 4000
"""The most dimensions that pgvector can index. Longer vectors are searched by a full scan."""
_COUNTED_MAX: Final = 2000
"""When weighting a search term by its rarity, stop counting its rows at this number.

All terms that are at least this common therefore get the same, lowest weight.
"""
_LOCK: Final = "SELECT pg_advisory_xact_lock(hashtext(%s))"
_USE_INDEXES: Final = "SET LOCAL enable_seqscan = off"
_DEFAULTS: Final = {"connect_timeout": 3, "application_name": "coordq", "client_encoding": "utf8"}

# Three choices in this schema:
# - Text is stored as bytea, because the text type cannot hold NUL.
# - Search uses a custom dictionary, because the built-in `english` drops "not" and "down".
# - Words are stored as an array, because a tsvector holds at most 1 MB.
_SCHEMA: Final = """
CREATE EXTENSION IF NOT EXISTS vector;
CREATE SCHEMA IF NOT EXISTS {s};
CREATE TEXT SEARCH DICTIONARY {s}.stems (TEMPLATE = snowball, LANGUAGE = english);
CREATE TABLE {s}.entries (
    id text COLLATE "C" PRIMARY KEY, version bigint NOT NULL, type text, scope text, namespace text,
    tags text[] NOT NULL, importance float8, agreement float8, hidden boolean,
    words text[] COLLATE "C", text bytea NOT NULL, record bytea NOT NULL,
    embedder text NOT NULL DEFAULT '');
CREATE INDEX ON {s}.entries USING gin (words) WITH (fastupdate = off);
CREATE INDEX ON {s}.entries (version);
CREATE INDEX ON {s}.entries (embedder);
CREATE TABLE {s}.vectors (
    id text COLLATE "C" REFERENCES {s}.entries ON DELETE CASCADE, passage int,
    dimensions int NOT NULL, embedding vector NOT NULL, PRIMARY KEY (id, passage));
CREATE TABLE {s}.tombstones (id text PRIMARY KEY, version bigint NOT NULL);
CREATE INDEX ON {s}.tombstones (version);
CREATE TABLE {s}.store AS SELECT left(md5(gen_random_uuid()::text), 16) AS identity;
"""
_WITHOUT_VECTOR: Final = f"SELECT {COLUMNS}, ''::text, NULL::bytea FROM {{s}}.entries WHERE "
_SELECT: Final = f"""
SELECT {COLUMNS}, embedder,
    (SELECT string_agg(substr(vector_send(embedding), 5), '' ORDER BY passage)
    FROM {{s}}.vectors v WHERE v.id = e.id)
FROM {{s}}.entries e WHERE """
_STEMS: Final = """
SELECT DISTINCT (ts_lexize('{s}.stems', term))[1] COLLATE "C" AS stem
FROM unnest(string_to_array(%s, ' ')) term"""
_UPSERT: Final = f"""
INSERT INTO {{s}}.entries VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s, ARRAY({_STEMS}), %s, %s)
ON CONFLICT (id) DO UPDATE SET
    (version, type, scope, namespace, tags, importance, agreement, hidden, words, text, record) =
    (excluded.version, excluded.type, excluded.scope, excluded.namespace, excluded.tags,
    excluded.importance, excluded.agreement, excluded.hidden, excluded.words, excluded.text,
    excluded.record)"""
_MATCH: Final = f"""
WITH counts AS MATERIALIZED (
    SELECT stem, (SELECT count(*) FROM
        (SELECT FROM {{s}}.entries WHERE words @> ARRAY[stem] LIMIT {_COUNTED_MAX}) few) AS found
    FROM ({_STEMS}) stems),
weights AS (
    SELECT stem, ln(1 + 2 * max(found) OVER () / (found + 0.5)::float8) AS weight FROM counts)
SELECT id, sum(weight) / ln(20 + length) FROM weights, LATERAL
    (SELECT id, version, cardinality(words) AS length FROM {{s}}.entries
    WHERE words @> ARRAY[stem] AND <condition> OFFSET 0) hits
GROUP BY id, version, length ORDER BY 2 DESC, version DESC LIMIT %s"""
"""The full-text search query.

`OFFSET 0` stops Postgres from flattening the subquery, so each term gets its own index lookup.
"""


class _PackedVector(bytes):
    """A parameter of pgvector's type."""


class _VectorDumper(Dumper):
    format = psycopg.pq.Format.BINARY

    def dump(self, obj: bytes) -> bytes:
        return struct.pack(">HH", len(obj) // 4, 0) + _swap_byte_order(obj)


def _swap_byte_order(packed: bytes) -> bytes:
    """Converts between our little-endian numbers and the big-endian ones of pgvector."""
    numbers = array("f", bytes(packed))
    numbers.byteswap()
    return numbers.tobytes()


class _PostgresConnection(psycopg.Connection[Any]):
    """A connection that times out on a frozen server, which libpq cannot do by itself."""

    timeout_s = TIMEOUT_S
    schema = ""

    def query(self, text: str, *values: object, binary: bool = False) -> list[Any]:
        """Runs a statement and returns its rows. `{s}` in the statement is the schema name."""
        cursor = self.execute(text.format(s=self.schema), values or None, binary=binary)
        return cursor.fetchall() if cursor.description else []

    def repeat(self, text: str, values: Iterable[Any]) -> None:
        """Runs a statement for each of the values."""
        for value in values:
            self.execute(text.format(s=self.schema), value)

    def wait(self, gen: Any, *args: Any, **options: Any) -> Any:
        try:
            return super().wait(self._with_deadline(gen), *args, **options)
        except TimeoutError:
            # The server is not answering, so a rollback would hang too. Close the connection
            # instead.
            self.close()
            raise

    def _with_deadline(self, operation: Any) -> Any:
        deadline = clock.monotonic() + self.timeout_s
        ready = None
        while ready or clock.monotonic() < deadline:
            try:
                ready = yield operation.send(ready)
            except StopIteration as end:
                return end.value
        raise TimeoutError(f"no answer within {self.timeout_s:g} s")


class PostgresStore:
    """Implements MemoryStoreProtocol. The first call connects, and creates a missing schema.

    Args:
        timeout_s: The timeout of each statement, in seconds.

    Raises:
        InvalidSetting: If libpq cannot read the URL.
    """

    def __init__(self, url: str, namespace: str, *, timeout_s: float = TIMEOUT_S) -> None:
        self._options = _options(url)
        port = f":{self._options['port']}" if "port" in self._options else ""
        host = self._options.get("host", "")
        database = self._options.get("dbname", "")
        self.shown = f"postgres://{host}{port}/{database}"
        """The URL without user, password and options."""
        digest = hashlib.sha256(namespace.encode()).hexdigest()[:12]
        self.schema = f"coordq_{re.sub('[^a-z0-9]', '_', namespace.lower())[:40]}_{digest}"
        self._timeout_s = timeout_s
        self._pid = os.getpid()
        self._lock = ProcessLock()
        self._failed_at = -math.inf
        self._failure = ""
        self._connection: _PostgresConnection | None = None

    def identity(self) -> str:
        return str(self._run(lambda db: db.query("SELECT identity FROM {s}.store"))[0][0])

    def put(self, rows: Iterable[MemoryRow]) -> None:
        newest = {row.id: row for row in sorted(rows, key=lambda row: row.version)}
        self._run(partial(_put, rows=newest), writes=True)

    def get(self, ids: Iterable[str]) -> dict[str, MemoryRow]:
        wanted = list(ids)
        return {row.id: row for row in self._run(lambda db: _rows(db, "id = ANY(%s)", wanted))}

    def forget(self, versions: Mapping[str, int]) -> None:
        self._run(partial(_forget, versions=versions), writes=True)

    def match(self, text: str, where: RowFilter, limit: int) -> list[tuple[MemoryRow, float]]:
        if text.strip():
            return self._run(lambda db: _match(db, query_terms(text), where, limit))
        condition, values = _condition(where)
        newest = f"{condition} ORDER BY version DESC LIMIT %s"
        rows = self._run(lambda db: _rows(db, newest, *values, limit, select=_WITHOUT_VECTOR))
        return [(row, 0.0) for row in rows]

    def nearest(
        self, vector: bytes, embedder: str, where: RowFilter, limit: int
    ) -> list[tuple[MemoryRow, float]]:
        if not any(vector):
            return []
        rows = self._run(lambda db: _nearest(db, vector, embedder, where, limit))
        return rank_by_cosine(rows, vector)

    def unembedded(self, embedder: str, limit: int) -> list[MemoryRow]:
        # Query with `<` and `>`, because `<>` cannot use the index.
        other = "embedder < %s OR embedder > %s LIMIT %s"

        def read(db: _PostgresConnection) -> list[MemoryRow]:
            db.query(_USE_INDEXES)
            return _rows(db, other, embedder, embedder, limit)

        return self._run(read)

    def set_vectors(self, embedder: str, vectors: Mapping[str, bytes]) -> None:
        self._run(lambda db: _set_vectors(db, embedder, vectors), writes=True)

    def page(self, after_id: str, limit: int, where: RowFilter = ALL_ROWS) -> list[MemoryRow]:
        condition, values = _condition(where)
        following = f"{condition} AND id > %s ORDER BY id LIMIT %s"
        return self._run(lambda db: _rows(db, following, *values, after_id, limit))

    def close(self) -> None:
        with self._lock:
            self._check_fork()
            self._disconnect()

    def _check_fork(self) -> None:
        # After a fork, drop the inherited connection without closing it, because the parent process
        # is still using it.
        if self._pid != os.getpid():
            self._connection = None
            self._pid = os.getpid()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def _run[T](self, work: Callable[[_PostgresConnection], T], *, writes: bool = False) -> T:
        """Runs a transaction, and retries it if the server had closed the cached connection.

        If a transaction fails, the threads that were waiting for the connection raise the same
        error immediately. This saves them from timing out one after another.
        """
        began = clock.monotonic()
        with self._lock:
            self._check_fork()
            while self._failed_at < began:
                old = self._connection
                try:
                    return self._transaction(work, writes=writes)
                except (psycopg.Error, OSError) as error:
                    if old is None or not old.broken:
                        self._failed_at = clock.monotonic()
                        self._failure = str(error).partition("\n")[0]
                    self._disconnect()
                except BaseException:
                    self._disconnect()
                    raise
        raise ColdStoreUnreachable(
            f"The Postgres store {self.shown} cannot be used: {self._failure}. Check the "
            "server, the login, and that it has pgvector 0.8 or newer.",
            store=self.shown,
        )

    def _transaction[T](self, work: Callable[[_PostgresConnection], T], *, writes: bool) -> T:
        db = self._connection or self._connect()
        self._begin(db, "READ COMMITTED" if writes else "REPEATABLE READ")
        # Serialize the writers. Otherwise, `put` could miss a tombstone that `forget` is writing,
        # and store a forgotten row again.
        if writes:
            db.query(_LOCK, self.schema)
        result = work(db)
        db.query("COMMIT")
        return result

    def _begin(self, db: _PostgresConnection, isolation: str) -> None:
        """Begins a transaction that the server aborts if this client freezes.

        The settings use SET LOCAL so that they work behind a connection pooler.
        """
        timeout_ms = round(self._timeout_s * 1000)
        db.query(
            f"BEGIN ISOLATION LEVEL {isolation}; SET LOCAL statement_timeout = {timeout_ms};"
            f"SET LOCAL idle_in_transaction_session_timeout = {timeout_ms}; SET LOCAL jit = off;"
            "SET LOCAL synchronous_commit = on; SET LOCAL max_parallel_workers_per_gather = 0"
        )

    def _connect(self) -> _PostgresConnection:
        db = _PostgresConnection.connect(autocommit=True, prepare_threshold=None, **self._options)
        self._connection = db
        db.timeout_s = self._timeout_s
        db.schema = self.schema
        db.adapters.register_dumper(_PackedVector, _VectorDumper)
        exists = "SELECT 1 FROM pg_tables WHERE schemaname = '{s}' AND tablename = 'store'"
        if not db.query(exists):
            self._begin(db, "READ COMMITTED")
            db.query(_LOCK, "coordq")
            if not db.query(exists):
                db.query(_SCHEMA)
            db.query("COMMIT")
        return db


def _options(url: str) -> dict[str, Any]:
    """Parses a Postgres URL into connection options.

    Errors never quote any part of the URL. If the password is not escaped properly, even the parsed
    host may contain part of it.
    """
    try:
        options: dict[str, Any] = {**_DEFAULTS, **conninfo_to_dict(url)}
    except psycopg.Error, ValueError:
        options = {}
    host, port, name, user = (options.get(part, "") for part in ("host", "port", "dbname", "user"))
    misplaced = "@" in host + name or "password=" in (host + name + user).lower()
    if not options or misplaced or not re.fullmatch(r"[\d,]*", port):
        raise InvalidSetting(
            "COORDQ_MEMORY_STORE is not a valid Postgres URL. Write "
            "postgres://user:password@host:port/database, with the password percent-encoded.",
            setting="COORDQ_MEMORY_STORE",
        )
    return options


def _put(db: _PostgresConnection, rows: dict[str, MemoryRow]) -> None:
    ids = list(rows)
    forgotten = dict(db.query("SELECT id, version FROM {s}.tombstones WHERE id = ANY(%s)", ids))
    stored = {row.id: row for row in _rows(db, "id = ANY(%s)", ids)}
    vectors: dict[str, dict[str, bytes]] = {}
    for row in rows.values():
        old = stored.get(row.id, row)
        if old.version > row.version or forgotten.get(row.id, -1) >= row.version:
            continue
        db.query(
            _UPSERT,
            *(row.id, row.version, row.type, row.scope, row.namespace, list(row.tags)),
            *(row.importance, row.agreement, row.hidden, indexed_terms(row)),
            *(row.text.encode(), row.record.encode()),
        )
        is_new = old is row or (old.embedder, old.vector) != (row.embedder, row.vector)
        if (row.vector and is_new) or old.text != row.text:
            vectors.setdefault(row.embedder if row.vector else "", {})[row.id] = row.vector
    for embedder, by_id in vectors.items():
        _set_vectors(db, embedder, by_id)


def _set_vectors(db: _PostgresConnection, embedder: str, vectors: Mapping[str, bytes]) -> None:
    ids = list(vectors)
    db.query("DELETE FROM {s}.vectors WHERE id = ANY(%s)", ids)
    update = "UPDATE {s}.entries SET embedder = %s WHERE id = ANY(%s) RETURNING id"
    rows = [
        (row_id, passage, len(vector) // 4, _PackedVector(vector))
        for (row_id,) in db.query(update, embedder, ids)
        for passage, vector in enumerate(split_vector(vectors[row_id]))
    ]
    for size in {size for _, _, size, _ in rows if size <= INDEXED_DIMENSIONS_MAX}:
        if not db.query(f"SELECT to_regclass('{{s}}.nearest_{size}')")[0][0]:
            db.query(
                f"CREATE INDEX nearest_{size} ON {{s}}.vectors USING hnsw "
                f"((embedding::halfvec({size})) halfvec_ip_ops) WHERE dimensions = {size}"
            )
    db.repeat("INSERT INTO {s}.vectors VALUES (%s, %s, %s, %b)", rows)


def _forget(db: _PostgresConnection, versions: Mapping[str, int]) -> None:
    oldest = min(versions.values(), default=0) - TOMBSTONE_US
    db.query("DELETE FROM {s}.tombstones WHERE version < %s", oldest)
    db.repeat("DELETE FROM {s}.entries WHERE id = %s AND version <= %s", versions.items())
    db.repeat(
        "INSERT INTO {s}.tombstones AS t VALUES (%s, %s) ON CONFLICT (id) "
        "DO UPDATE SET version = greatest(t.version, excluded.version)",
        versions.items(),
    )


def _match(
    db: _PostgresConnection, terms: list[str], where: RowFilter, limit: int
) -> list[tuple[MemoryRow, float]]:
    """Runs a full-text search in which rare terms weigh more.

    Postgres's `ts_rank` is not used, because it ignores how rare a term is.
    """
    db.query(_USE_INDEXES)
    condition, values = _condition(where)
    scores = db.query(_MATCH.replace("<condition>", condition), " ".join(terms), *values, limit)
    ids = [row_id for row_id, _ in scores]
    rows = {row.id: row for row in _rows(db, "id = ANY(%s)", ids, select=_WITHOUT_VECTOR)}
    return [(rows[row_id], score) for row_id, score in scores]


def _nearest(
    db: _PostgresConnection, vector: bytes, embedder: str, where: RowFilter, limit: int
) -> list[MemoryRow]:
    """Searches the HNSW index, and falls back to an exact scan if too few hits pass the filter."""
    size = len(vector) // 4
    condition, values = _condition(where)
    db.query("SET LOCAL hnsw.iterative_scan = relaxed_order; SET LOCAL hnsw.ef_search = 100")
    indexed = f"halfvec({size})"
    passages = limit * PASSAGES_MAX
    for kind, amount in ((indexed, limit + limit // 2), (indexed, 8 * limit), ("vector", passages)):
        matches = db.query(
            "SELECT id FROM {s}.vectors JOIN {s}.entries USING (id) "
            f"WHERE dimensions = {size} AND embedder = %s AND {condition} "
            f"ORDER BY embedding::{kind} <#> %b::vector::{kind} LIMIT %s",
            *(embedder, *values, _PackedVector(vector), amount),
        )
        # Remove duplicate IDs, because several passages of one row may match.
        ids = list(dict.fromkeys(row_id for (row_id,) in matches))
        if len(ids) >= limit:
            break
    return _rows(db, "id = ANY(%s)", ids[:limit])


def _rows(
    db: _PostgresConnection, condition: str, *values: object, select: str = _SELECT
) -> list[MemoryRow]:
    rows = []
    for record in db.query(select + condition, *values, binary=True):  # Binary halves bytea's size.
        fields = dict(zip(ROW_FIELDS, record, strict=True))
        fields["text"] = fields["text"].decode(errors="replace")
        fields["record"] = fields["record"].decode(errors="replace")
        fields["tags"] = tuple(fields["tags"])
        fields["vector"] = _swap_byte_order(fields["vector"] or b"")
        rows.append(MemoryRow(**fields))
    return rows


def _condition(where: RowFilter) -> tuple[str, list[Any]]:
    """Returns the SQL condition of a filter, and its parameters."""
    parts: list[tuple[str, Any]] = [
        ("importance >= %s", where.min_importance or None),
        ("agreement >= %s", where.min_agreement),
        ("namespace = %s", where.namespace),
        ("type = ANY(%s)", list(where.types) or None),
        (f"(scope = ANY(%s){where.or_scope_prefixes})", list(where.scopes) or None),
        ("tags @> %s", list(where.tags) or None),
        ("NOT tags && %s", list(where.without_tags) or None),
    ]
    used = [(text, value) for text, value in parts if value is not None]
    shown = "1 = 1" if where.with_hidden else "NOT hidden"
    return " AND ".join([shown, *(text for text, _ in used)]), [value for _, value in used]
