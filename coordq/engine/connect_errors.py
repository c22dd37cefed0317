"""Finds out why a new connection failed, with one more connection.

A server at its `maxclients` answers a new connection with an error and closes it at once, before it
has read anything. If our handshake is sent after that, the system reports a broken pipe, and the
server's error is lost. A server that expects TLS closes a plain connection without a word, and one
that does not expect it leaves the TLS handshake unanswered. With TLS 1.3, a server refuses the
client's certificate only after the handshake, so its reason can be lost in the same way.
"""

from __future__ import annotations

import socket
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from coordq.engine import schema
from coordq.engine.deadline import Deadline
from coordq.engine.redis_errors import connection_errors, translate
from coordq.engine.redis_url import RedisURL, wrong_url
from coordq.engine.wire import connection_options, pack
from coordq.errors import InvalidInput

if TYPE_CHECKING:
    from coordq.engine.server_discovery import Endpoint

TIMEOUT_S: Final = 0.5
"""How long to wait for the server's answer to each attempt."""


def explain(
    error: Exception, endpoint: Endpoint, address: RedisURL, deadline: Deadline
) -> Exception:
    """What to raise because connecting to `endpoint` failed with `error`. It may block."""
    scheme, _, rest = address.shown.partition("?")[0].partition("://")
    if endpoint.kind == "ssl":
        is_silent = "Timeout" in repr(error) or "WRONG_VERSION" in str(error) or _was_closed(error)
        wait_s = deadline.limit(TIMEOUT_S)
        if is_silent and _first_reply(endpoint, b"PING\r\n", wait_s).startswith((b"+", b"-")):
            plain = scheme.replace("rediss", "redis")
            return wrong_url(address, "does not use TLS", f"{plain}://{rest}")
        error = _tls_alert(endpoint, error)
    elif _was_closed(error):
        if (reply := _first_reply(endpoint, b"")).startswith(b"-"):
            error = ConnectionError(reply[1:].decode(errors="replace").strip())
        elif endpoint.kind == "tcp" and not scheme.startswith("rediss") and _has_tls(endpoint):
            secure = scheme.replace("redis", "rediss")
            return wrong_url(address, "expects TLS", f"{secure}://{rest}")
    if address.kind == "plain" and ("SELECT" in str(error) or "without any password" in str(error)):
        _check_mode(endpoint, address, with_login="SELECT" in str(error))
    found = translate(error, "connect", address)
    if (db := endpoint.options.get("db")) and getattr(found, "code", "") == "script-error":
        return InvalidInput(
            f"The server at {address.shown} refuses database {db}: {str(error).strip()}. Leave the "
            "number out; a Cluster and many services have only database 0.",
            code="invalid-url",
            url=address.shown,
        )
    return found


def _check_mode(endpoint: Endpoint, address: RedisURL, *, with_login: bool) -> None:
    """Raise InvalidInput if it was a Sentinel or a Cluster that refused a database or password."""
    from coordq.engine.sync_connection import RedisPyConnection

    without = {} if with_login else {"password": None, "credential_provider": None}
    given = {**endpoint.options, "db": 0, **without}
    options = connection_options(endpoint.kind, given, name="coordq", reply_timeout_s=TIMEOUT_S)
    with suppress(*connection_errors()), closing(RedisPyConnection(endpoint, options)) as asked:
        asked.send(pack(("INFO",)))
        schema.check_mode(schema.read_info(asked.receive()), address)


def _was_closed(error: Exception) -> bool:
    """Whether the server closed the connection, as reported by redis-py or by the system."""
    closed = BrokenPipeError | ConnectionResetError
    causes = (error, error.__cause__, error.__context__)
    return any(isinstance(one, closed) for one in causes) or "closed by server" in str(error)


def _tls_alert(endpoint: Endpoint, error: Exception) -> Exception:
    """The server's reason for closing a TLS connection, or `error` if it gives none."""
    if not _was_closed(error) and "EOF occurred" not in str(error):
        return error
    from coordq.engine.sync_connection import TLSConnection

    timeouts = {"socket_timeout": TIMEOUT_S, "socket_connect_timeout": TIMEOUT_S}
    try:
        # `connect` would write at once, and there is no public way to only read.
        with TLSConnection(**{**endpoint.options, **timeouts})._connect() as connection:  # noqa: SLF001
            connection.recv(512)
    except connection_errors() as alert:
        return alert if "ALERT" in str(alert) else error
    return error


def _first_reply(endpoint: Endpoint, request: bytes, wait_s: float = TIMEOUT_S) -> bytes:
    """What the server answers to `request` without TLS; empty if it does not."""
    with suppress(OSError), _connect(endpoint, wait_s) as connection:
        if request:
            connection.sendall(request)
        return connection.recv(512)
    return b""


def _has_tls(endpoint: Endpoint) -> bool:
    """Whether the server presents a certificate; it need not be one that we trust."""
    import ssl

    try:
        with _connect(endpoint) as connection:
            host = endpoint.options.get("host", "localhost")
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # trusts nobody
            context.wrap_socket(connection, server_hostname=host).close()
    except OSError as error:
        return isinstance(error, ssl.SSLCertVerificationError)
    return True


def _connect(endpoint: Endpoint, wait_s: float = TIMEOUT_S) -> socket.socket:
    options = endpoint.options
    if endpoint.kind == "unix":
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(wait_s)
        connection.connect(str(options["path"]))
        return connection
    address = (options.get("host", "localhost"), options.get("port", 6379))
    return socket.create_connection(address, wait_s)
