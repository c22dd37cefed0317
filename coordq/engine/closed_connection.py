"""Finds out why a Redis server closed a new connection.

A server at its `maxclients` answers a new connection with an error and closes it at once, before it
has read anything. If our handshake is sent after that, the system reports a broken pipe, and the
server's error is lost. So one more connection is opened, on which nothing is sent, to read the
error.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import Any, Final

TIMEOUT_S: Final = 0.5
"""How long to wait for the error. A server that accepts the connection sends nothing."""


def explain(error: Exception, kind: str, options: Mapping[str, Any]) -> Exception:
    """The server's error as a ConnectionError, or `error` if it sends none.

    kind, options: of the endpoint, see `server_discovery`. Asks only if the server closed the
    connection. Blocks for up to TIMEOUT_S.
    """
    if not _was_closed(error) or kind == "ssl":
        return error
    try:
        with _connect(kind, options) as connection:
            reply = connection.recv(512)
    except OSError:
        return error
    if not reply.startswith(b"-"):
        return error
    return ConnectionError(reply[1:].decode(errors="replace").strip())


def _was_closed(error: Exception) -> bool:
    """Whether the server closed the connection, as reported by redis-py or by the system."""
    while not isinstance(error, BrokenPipeError | ConnectionResetError):
        cause = error.__cause__ or error.__context__
        if not isinstance(cause, Exception):
            return "closed by server" in str(error)
        error = cause
    return True


def _connect(kind: str, options: Mapping[str, Any]) -> socket.socket:
    if kind == "unix":
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(TIMEOUT_S)
        connection.connect(str(options["path"]))
        return connection
    address = (options.get("host", "localhost"), options.get("port", 6379))
    return socket.create_connection(address, TIMEOUT_S)
