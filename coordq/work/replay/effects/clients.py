"""Watches HTTP clients, database drivers and mail, and decides which calls are writes.

A worker and a rehearsal both use this module, so they agree on what is safe to repeat.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial, wraps
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol
from urllib.parse import urlsplit

from coordq.base.import_hooks import once, when_imported
from coordq.work.replay.effects.call_stack import CallStack
from coordq.work.replay.effects.model_paths import FREE_PATH, is_model_path
from coordq.work.replay.files.databases import (
    sqlite_file,
    statement_observers,
    watch_sqlite,
)
from coordq.work.tasks.control_exceptions import Suspended

_READING_PATH: Final = re.compile(
    r"[/_:.-](search|query|graphql|count.?tokens|token.?count|tokenize)/?$|/token/?$"
    r"|[/_:.-](v1/(traces|metrics|logs)|telemetry)/?$",
    re.IGNORECASE,
)
"""Matches the endpoints that take a POST, but only read data or collect telemetry."""
_READING_AWS_TARGET: Final = re.compile(r"\.(Batch)?(Describe|Get|List|Query|Scan)")
"""Matches the header that names the operation, in the APIs of AWS that take only POST."""
_KEY_HEADER: Final = re.compile(r"idempoten|^paypal-request-id$")
_UUID: Final = re.compile(r"\w{8}(-\w{4}){3}-\w{12}$")
_GAP: Final = r"(?:\s|\\+[nrt]|#.*?\\+n)*+"
"""Matches GraphQL's spaces and comments inside a JSON string."""
_GRAPHQL_MUTATION: Final = re.compile(
    rf"""query["']:\s*["']{_GAP}(?:(?:fragment|query)\b.*?}}{_GAP})?mutation\b"""
    r"""|persistedQuery["']:"""  # Only the server knows what such an operation does.
)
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
_SQL_ADDITION: Final = re.compile(
    r"""\binsert\s|\b(\w+)["`]?\s*=\s*[\w."`(]*\b\1["`]?\s*[-+]""", re.IGNORECASE
)
"""Matches a write whose repeat adds a row, or changes a number again, as in `n = n + 1`."""
_QUERIES: Final = "execute", "executemany"


class ClientCall(NamedTuple):
    """A call that a client is about to make. A *resource* is a URL or the name of a table."""

    action: str = ""
    """A phrase such as "posts to slack.com", or "" if the call is safe to repeat."""
    is_harmful: bool = False
    """Whether a repeat does damage, unlike that of a model call or of most SQL updates."""
    reads: Sequence[str] = ()
    changes: str = ""
    is_sql: bool = False
    file: str = ""
    """The absolute path of the database, if it is SQLite's."""
    is_paid: bool = False
    """Whether it is a model call, whose repeat costs money."""


class ClientWatcher(Protocol):
    """Is told of each call before it is made, in the caller's thread."""

    def is_watching(self) -> bool:
        """Returns whether the caller's calls matter. If not, their arguments are not read."""

    def on_client_call(self, call: ClientCall) -> None:
        """Prevents the call, if it raises an exception."""


_watchers: Final[list[ClientWatcher]] = []


@once
def watch_clients(watcher: ClientWatcher) -> None:
    """Adds a watcher for the life of the process. A client may be imported later."""
    _watchers.append(watcher)
    _patch_clients()


@once
def _patch_clients() -> None:
    watched: list[tuple[str, str, tuple[str, ...], Callable[..., None]]] = [
        # requests, urllib, httplib2 and boto3 all send through http.client.
        ("http.client", "HTTPConnection", ("endheaders",), _on_http_client_request),
        ("http.client", "HTTPConnection", ("send",), _on_http_client_data),
        # httpx is watched at its transport, which a request that is replayed never reaches.
        ("httpx._transports.default", "HTTPTransport", ("handle_request",), _on_httpx),
        ("httpx._transports.default", "AsyncHTTPTransport", ("handle_async_request",), _on_httpx),
        ("httpx2._transports.default", "HTTPTransport", ("handle_request",), _on_httpx),
        ("httpx2._transports.default", "AsyncHTTPTransport", ("handle_async_request",), _on_httpx),
        ("aiohttp.client", "ClientSession", ("_request",), _on_aiohttp),
        ("smtplib", "SMTP", ("sendmail",), _on_mail),
        ("psycopg.cursor", "Cursor", _QUERIES, _on_sql),
        ("psycopg.cursor_async", "AsyncCursor", _QUERIES, _on_sql),
        ("asyncpg.connection", "Connection", (*_QUERIES, "fetch", "fetchrow", "fetchval"), _on_sql),
        ("pymysql.cursors", "Cursor", _QUERIES, _on_sql),
        ("aiosqlite.core", "Connection", _QUERIES, partial(_on_sqlite, "_conn")),
        ("aiosqlite.cursor", "Cursor", _QUERIES, partial(_on_sqlite, "_conn._conn")),
        ("django.db.backends.utils", "CursorWrapper", _QUERIES, _on_django),
        ("sqlalchemy.engine.base", "Connection", ("_execute_context",), _on_sqlalchemy),
    ]
    for module, owner, names, before in watched:
        when_imported(module, partial(wrap_all, owner, names, before))
    statement_observers.append(partial(_if_watching, _on_sqlite_statement))
    watch_sqlite()


def _announce(call: ClientCall) -> None:
    for watcher in _watchers:
        watcher.on_client_call(call)


# -- HTTP and mail ---------------------------------------------------------------------------------


def _on_request(method: str, url: object, given_headers: Mapping[str, Any], body: object) -> None:
    parts = urlsplit(str(url))
    headers = {name.lower(): str(value) for name, value in given_headers.items()}
    # Name only the host, because the path of a webhook is a secret.
    host = parts.hostname or "a server"
    method = method.upper()
    is_query = _READING_PATH.search(parts.path) and not _GRAPHQL_MUTATION.search(str(body))
    only_reads = is_query or _READING_AWS_TARGET.search(headers.get("x-amz-target", ""))
    if method == "GET":
        _announce(ClientCall(reads=[f"{host}{parts.path}"]))
    elif method in {"PUT", "PATCH", "DELETE"} or (method == "POST" and not only_reads):
        library = CallStack().library
        verb = "posts" if method == "POST" else f"sends a {method} request"
        action = "" if _has_idempotency_key(headers, library) else f"{verb} to {host}"
        asks_model = is_model_path(parts.path, headers)
        # An MCP client also posts to open its session.
        is_harmful = bool(action) and not asks_model and not library.startswith("mcp.")
        is_paid = asks_model and not FREE_PATH.search(parts.path)
        _announce(ClientCall(action, is_harmful, changes=f"{host}{parts.path}", is_paid=is_paid))


def _has_idempotency_key(headers: Mapping[str, str], library: str) -> bool:
    keys = [value for name, value in headers.items() if _KEY_HEADER.search(name)]
    # An SDK such as Stripe's makes up a UUID if it is given no key. A replay would get another.
    return any(not (library and _UUID.search(key)) for key in keys)


def _on_http_client_request(connection: Any, *_: object, **__: object) -> None:
    first, *lines = (line.decode("latin-1") for line in connection._buffer)  # noqa: SLF001 - it has no getter
    method, url, _version = first.split(" ")
    headers = dict(line.split(": ", 1) for line in lines)
    with _closed_if_prevented(connection):
        _on_request(method, f"//{connection.host}{url}" if url[:1] == "/" else url, headers, None)


def _on_http_client_data(connection: Any, data: object) -> None:
    if _GRAPHQL_MUTATION.search(str(data)):
        with _closed_if_prevented(connection):
            _announce(ClientCall(f"posts to {connection.host}", is_harmful=True))


@contextmanager
def _closed_if_prevented(connection: Any) -> Iterator[None]:
    """Drops a half-made request, which a shared connection would send with the next one."""
    try:
        yield
    except Suspended:
        connection._buffer.clear()  # noqa: SLF001 - `close` leaves it
        connection.close()
        raise


def _on_httpx(_transport: object, request: Any) -> None:
    _on_request(request.method, request.url, request.headers, getattr(request, "_content", None))


def _on_aiohttp(session: Any, method: str, url: object, **options: Any) -> None:
    headers = dict(session.headers) | dict(options.get("headers") or {})
    _on_request(method, url, headers, options.get("json") or options.get("data"))


def _on_mail(*_: object, **__: object) -> None:
    _announce(ClientCall("sends a mail", is_harmful=True))


# -- SQL -------------------------------------------------------------------------------------------


def _on_sql(_cursor: object, query: object, *_: object, **__: object) -> None:
    _on_statements(query, "")


def _on_statements(query: Any, file: str) -> None:
    if isinstance(query, bytes):
        query = query.decode(errors="replace")
    text = query.as_string() if hasattr(query, "as_string") else str(query)
    text = _SQL_STRING.sub("''", text)
    for statement in text.split(";") if file else [text]:  # SQLite also runs scripts.
        tables = _SQL_TABLE.findall(statement.lower())
        call = ClientCall(reads=tables, is_sql=True, file=file)
        if write := _SQL_WRITE.match(statement):
            action = "" if _SQL_UPSERT.search(statement) else f"runs an SQL {write[1].upper()}"
            is_harmful = bool(action and _SQL_ADDITION.search(statement))
            call = ClientCall(action, is_harmful, (), "".join(tables[:1]), is_sql=True, file=file)
        _announce(call)


def _on_django(cursor: Any, query: object, *_: object, **__: object) -> None:
    if cursor.db.vendor != "sqlite":
        _on_statements(query, "")
    elif file := sqlite_file(cursor.db.settings_dict["NAME"]):
        _on_statements(query, file)


def _on_sqlalchemy(
    connection: Any, dialect: Any, _factory: object, query: object, *_: object, **__: object
) -> None:
    if dialect.name != "sqlite":
        _on_statements(query, "")
    elif file := sqlite_file(connection.engine.url.database or ""):
        _on_statements(query, file)


def _on_sqlite_statement(file: str, query: str) -> None:
    _on_statements(query, file)


def _on_sqlite(to_connection: str, owner: object, query: object, *_: object, **__: object) -> None:
    if file := attrgetter(to_connection)(owner).coordq_file:
        _on_statements(query, file)


# -- Patching --------------------------------------------------------------------------------------


def wrap_all(
    owner_name: str, names: tuple[str, ...], before: Callable[..., None], module: Any
) -> None:
    """Makes these functions of a module's class call `before` first, with their arguments."""
    # Another release of the client may lack a function. Its import must still succeed.
    with suppress(AttributeError):
        owner = attrgetter(owner_name)(module) if owner_name else module
        for name in names:
            setattr(owner, name, _with_call_before(getattr(owner, name), before))


def _if_watching(before: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    if any(watcher.is_watching() for watcher in _watchers):
        # The client reports a wrong call itself.
        with suppress(AttributeError, TypeError, ValueError, OSError):
            before(*args, **kwargs)


def _with_call_before(function: Callable[..., Any], before: Callable[..., None]) -> Any:
    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        _if_watching(before, *args, **kwargs)
        return function(*args, **kwargs)

    @wraps(function)
    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    return call_async if inspect.iscoroutinefunction(function) else call
