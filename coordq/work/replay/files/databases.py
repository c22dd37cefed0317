"""Sees which SQLite files a process uses, and who runs statements on them.

SQLite raises an audit event for a new connection, but none for a statement. Tasks often share a
connection that their module has opened, so a change of the file does not tell who has made it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any, Final

from coordq.base.import_hooks import once, when_imported

DATABASES_MAX: Final = 20
_FACTORY_AT: Final = 5
"""The position of `factory` among the arguments of `sqlite3.connect`."""

databases: Final[dict[str, bool]] = {}
"""The files that this process has most recently used, and whether all their writers are seen."""
statement_observers: Final[list[Callable[[str, str], None]]] = []
"""Each is called before a statement, with its file and its SQL. A write of unknown SQL has ""."""


def note_database(path: str, *, is_watched: bool) -> None:
    """Adds a file to `databases`. One connection that is not watched spoils it for the others."""
    if path:
        databases[path] = databases.pop(path, True) and is_watched
        for oldest in list(databases)[:-DATABASES_MAX]:
            databases.pop(oldest, None)


def note_connection(path: str) -> None:
    """Adds a file as not watched, unless the patched `sqlite3.connect` has added it."""
    note_database(path, is_watched=path in databases)


def note_open_databases() -> None:
    """Calls `note_connection` for the SQLite files that are open. Only Linux can tell."""
    for link in Path("/proc/self/fd").glob("*") if "sqlite3" in sys.modules else ():
        with suppress(OSError):
            if link.is_file() and os.pread(int(link.name), 13, 0) == b"SQLite format":
                note_connection(str(link.readlink()))


def sqlite_file(database: Any) -> str:
    """Returns the path for the name or URI of a database, or "" if it is in memory."""
    with suppress(OSError, TypeError, ValueError):  # SQLite reports an invalid name itself.
        name = os.fsdecode(database)
        if name and ":memory:" not in name and "mode=memory" not in name:
            return os.path.realpath(name.removeprefix("file:").partition("?")[0])
    return ""


@once
def watch_sqlite() -> None:
    """Makes later connections tell the `statement_observers`. It does not import sqlite3."""
    note_open_databases()
    when_imported("sqlite3", _patch_sqlite)


def _announce(connection: object, sql: object = "") -> None:
    if path := getattr(connection, "coordq_file", ""):
        for observer in statement_observers:
            observer(path, str(sql))


def _patch_sqlite(sqlite3: Any) -> None:
    """Makes `connect` return a subclass, since the methods of a C class cannot be replaced.

    SQLite's trace callback would not do. It cannot stop a statement, and it can deadlock threads
    that share a connection.
    """

    class Cursor(sqlite3.Cursor):  # type: ignore[misc] # the module is only known as Any
        pass

    class Connection(sqlite3.Connection):  # type: ignore[misc] # the same
        coordq_file = ""

        def cursor(self, factory: Any = Cursor) -> Any:
            if factory is not Cursor:  # Django has its own, whose statements are not seen.
                _announce(self)
            return super().cursor(factory)

        def backup(self, target: object, **options: Any) -> None:
            _announce(target)
            super().backup(target, **options)

    for name in ("execute", "executemany", "executescript"):
        setattr(Cursor, name, _watched_query(getattr(Cursor, name)))
        setattr(Connection, name, _on_new_cursor(name))
    for name in ("commit", "__exit__", "blobopen"):
        setattr(Connection, name, _watched_write(getattr(Connection, name)))
    connect = sqlite3.connect

    @wraps(connect)
    def connect_watched(*args: Any, **kwargs: Any) -> Any:
        path = sqlite_file(args[0] if args else kwargs.get("database"))
        has_factory = len(args) > _FACTORY_AT or "factory" in kwargs
        note_database(path, is_watched=not has_factory)
        if has_factory:
            return connect(*args, **kwargs)
        connection = connect(*args, **kwargs, factory=Connection)
        connection.coordq_file = path
        return connection

    sqlite3.connect = sqlite3.dbapi2.connect = connect_watched


def _watched_query(method: Callable[..., Any]) -> Callable[..., Any]:
    def query(cursor: Any, sql: object, /, *args: Any) -> Any:
        _announce(cursor.connection, sql)
        return method(cursor, sql, *args)

    return query


def _on_new_cursor(name: str) -> Callable[..., Any]:
    # The original method would return a cursor of the base class, which may be used again.
    return lambda connection, *args: getattr(connection.cursor(), name)(*args)


def _watched_write(method: Callable[..., Any]) -> Callable[..., Any]:
    def write(connection: Any, /, *args: Any, **kwargs: Any) -> Any:
        if connection.in_transaction or method.__name__ == "blobopen":
            _announce(connection)
        return method(connection, *args, **kwargs)

    return write
