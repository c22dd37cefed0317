"""Watches HTTP clients, database drivers, mail and sockets, and decides which calls are writes."""

from __future__ import annotations

import inspect
import re
import socket
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from coordq.base.import_hooks import when_imported

if TYPE_CHECKING:
    from coordq.testing.rehearsal.effects import EffectCheck
    from coordq.testing.rehearsal.reads import ReadCheck

WATCHED_SOCKET_USERS: Final = (
    *("aiohttp", "http", "httpcore", "httpcore2", "httplib2", "smtplib", "urllib3"),
    *("asyncpg", "pymysql"),
)
"""The packages whose use of sockets is already explained by a function in `watch_clients`."""
_READING_PATH: Final = re.compile(
    r"[/_:.-](search|query|graphql|count_tokens|v1/(traces|metrics|logs)|telemetry)/?$|/token/?$",
    re.IGNORECASE,
)
"""Matches the endpoints that take a POST, but only read data or collect telemetry."""
_GRAPHQL_MUTATION: Final = re.compile(r"""query["']:\s*["'](\s|\\+n)*mutation\b""")
_SQL_WRITE: Final = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+(?:with\b.*?[()]\s*)?"
    r"(insert|update|delete|merge|truncate|drop|alter|replace(?= into))\b",
    re.IGNORECASE | re.DOTALL,
)
_SQL_STRING: Final = re.compile(r"'[^']*'")
_SQL_TABLE: Final = re.compile(r"""\b(?:from|join|into|update)\s+["`]?([\w.]+)""")
_SQL_UPSERT: Final = re.compile(
    r"\b(on conflict|on duplicate|or replace|or ignore|insert ignore|replace into)\b[^+]*$",
    re.IGNORECASE,
)
"""Matches a statement that is safe to repeat. An upsert with a `+` may increment a counter."""


def watch_clients(check: EffectCheck, reads: ReadCheck) -> None:
    """Tells the checks of each call before it is made. A client may be imported later."""
    calls = _Calls(check, reads)
    queries = "execute", "executemany"
    watched: list[tuple[str, str, tuple[str, ...], Callable[..., None]]] = [
        # requests, urllib, httplib2 and boto3 all send through http.client.
        ("http.client", "HTTPConnection", ("putrequest",), calls.http_client_request),
        ("http.client", "HTTPConnection", ("send",), calls.http_client_data),
        # httpx is watched at its transport, which a request that is replayed never reaches.
        ("httpx._transports.default", "HTTPTransport", ("handle_request",), calls.httpx),
        ("httpx._transports.default", "AsyncHTTPTransport", ("handle_async_request",), calls.httpx),
        ("httpx2._transports.default", "HTTPTransport", ("handle_request",), calls.httpx),
        (
            "httpx2._transports.default",
            "AsyncHTTPTransport",
            ("handle_async_request",),
            calls.httpx,
        ),
        ("aiohttp.client", "ClientSession", ("_request",), calls.aiohttp),
        ("smtplib", "SMTP", ("sendmail",), calls.mail),
        ("psycopg.cursor", "Cursor", queries, calls.sql),
        ("psycopg.cursor_async", "AsyncCursor", queries, calls.sql),
        (
            "asyncpg.connection",
            "Connection",
            (*queries, "fetch", "fetchrow", "fetchval"),
            calls.sql,
        ),
        ("pymysql.cursors", "Cursor", queries, calls.sql),
        ("aiosqlite.core", "Connection", queries, calls.sql),
        ("aiosqlite.cursor", "Cursor", queries, calls.sql),
        ("django.db.backends.utils", "CursorWrapper", queries, calls.django),
        ("sqlalchemy.engine.base", "Connection", ("_execute_context",), calls.sqlalchemy),
        ("psycopg2", "", ("connect",), calls.psycopg2),
        ("mcp.client.session", "ClientSession", ("call_tool",), calls.mcp),
        ("coordq.work.api", "AsyncTasksAPI", ("_enqueue_call",), calls.enqueue),
        ("coordq.work._sync.api", "TasksAPI", ("_enqueue_call",), calls.enqueue),
        ("coordq.work.api", "AsyncTasksAPI", ("_enqueue_in_batches",), calls.enqueue_many),
        ("coordq.work._sync.api", "TasksAPI", ("_enqueue_in_batches",), calls.enqueue_many),
        ("socket", "socket", ("send", "sendall", "sendmsg"), calls.socket),
        ("ssl", "SSLSocket", ("send",), calls.socket),
    ]
    for module, owner, names, before in watched:
        when_imported(module, partial(wrap_all, owner, names, before))
    sqlite3.connect = sqlite3.dbapi2.connect = partial(_connect_to_sqlite, sqlite3.connect, calls)  # type: ignore[assignment]


class _Calls:
    """Reads the arguments of the clients' functions."""

    def __init__(self, check: EffectCheck, reads: ReadCheck) -> None:
        self._check = check
        self._reads = reads

    def _request(self, method: str, url: object, body: object = None) -> None:
        parts = urlsplit(str(url))
        only_reads = _READING_PATH.search(parts.path) and not _GRAPHQL_MUTATION.search(str(body))
        # Name only the host, because the path of a webhook is a secret.
        host = parts.hostname or "a server"
        method = method.upper()
        if method == "GET":
            self._reads.record_read(f"{host}{parts.path}")
        elif method in {"PUT", "PATCH", "DELETE"} or (method == "POST" and not only_reads):
            self._reads.record_write(f"{host}{parts.path}")
            verb = "posts" if method == "POST" else f"sends a {method} request"
            self._check.record_write(f"{verb} to {host}")

    def http_client_request(self, connection: Any, method: str, url: str, **_: object) -> None:
        self._request(method, url if "://" in url else f"//{connection.host}{url}")

    def http_client_data(self, connection: Any, data: object) -> None:
        if _GRAPHQL_MUTATION.search(str(data)):
            self._check.record_write(f"posts to {connection.host}")

    def httpx(self, _transport: object, request: Any) -> None:
        self._request(request.method, request.url, getattr(request, "_content", None))

    def aiohttp(self, _session: object, method: str, url: object, **options: object) -> None:
        self._request(method, url, options.get("json") or options.get("data"))

    def mail(self, *_: object, **__: object) -> None:
        self._check.record_write("sends a mail")

    def sql(self, _cursor: object, query: object, *_: object, **__: object) -> None:
        statement = self._read_statement(query)
        if action := _describe_sql_write(statement):
            self._check.record_write(action, may_share_transaction=True)

    def sqlite(self, path: str, query: str) -> None:
        statement = self._read_statement(query)
        if _SQL_WRITE.match(statement):
            self._check.record_sqlite_write(path, _describe_sql_write(statement))

    def _read_statement(self, query: object) -> str:
        """Records the tables that a query uses, and returns its text without the data in it."""
        if isinstance(query, bytes):
            query = query.decode(errors="replace")
        text = query.as_string() if hasattr(query, "as_string") else str(query)
        text = _SQL_STRING.sub("''", text)  # SQLite's trace includes the values of the parameters.
        tables = _SQL_TABLE.findall(text.lower())
        if tables and _SQL_WRITE.match(text):
            self._reads.record_write(tables[0])
        else:
            for table in tables:
                self._reads.record_read(table)
        return text

    # SQLite's own trace sees the statements of these two too, and knows their file.

    def django(self, cursor: Any, query: object, *_: object, **__: object) -> None:
        if cursor.db.vendor != "sqlite":
            self.sql(cursor, query)

    def sqlalchemy(
        self,
        connection: object,
        dialect: Any,
        _factory: object,
        query: object,
        *_: object,
        **__: object,
    ) -> None:
        if dialect.driver != "pysqlite":
            self.sql(connection, query)

    def psycopg2(self, *_: object, **__: object) -> None:
        self._check.record_unknown_call(
            "connects with psycopg2", unless_in=("django", "sqlalchemy")
        )

    def mcp(self, _session: object, name: str, *_: object, **__: object) -> None:
        self._check.record_unknown_call(f"calls the MCP tool {name!r}")

    def enqueue(self, _api: object, name: str, _args: object, options: dict[str, Any]) -> None:
        if not options.get("id") and not options.get("unique"):
            self._check.record_write(f"enqueues the task {name!r}")

    def enqueue_many(self, *_: object) -> None:
        self._check.record_write("enqueues tasks")

    def socket(self, connection: socket.socket, *_: object, **__: object) -> None:
        self._check.record_sent_data(connection.getpeername())


def wrap_all(
    owner_name: str, names: tuple[str, ...], before: Callable[..., None], module: Any
) -> None:
    """Makes these functions of a module's class call `before` first, with their arguments."""
    # Another release of the client may lack a function. Its import must still succeed.
    with suppress(AttributeError):
        owner = attrgetter(owner_name)(module) if owner_name else module
        for name in names:
            setattr(owner, name, _with_call_before(getattr(owner, name), before))


def _with_call_before(function: Callable[..., Any], before: Callable[..., None]) -> Any:
    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with suppress(TypeError, ValueError, OSError):  # The client reports a wrong call itself.
            before(*args, **kwargs)
        return function(*args, **kwargs)

    @wraps(function)
    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    return call_async if inspect.iscoroutinefunction(function) else call


def _connect_to_sqlite(
    connect: Callable[..., sqlite3.Connection], calls: _Calls, /, *args: Any, **kwargs: Any
) -> sqlite3.Connection:
    connection = connect(*args, **kwargs)
    path = connection.execute("pragma database_list").fetchone()[2]
    if path:  # A database in memory has none.
        connection.set_trace_callback(partial(calls.sqlite, path))
    return connection


def _describe_sql_write(text: str) -> str:
    """Returns a phrase such as "runs an SQL INSERT", or "" if the statement is safe to repeat."""
    write = _SQL_WRITE.match(text)
    return f"runs an SQL {write[1].upper()}" if write and not _SQL_UPSERT.search(text) else ""
