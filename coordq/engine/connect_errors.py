"""Diagnoses a failed connection attempt by probing the server with another connection.

The original error does not show the cause in these cases:

- A server at `maxclients` sends an error and closes the connection at once. If we send our
  handshake after that, we see only a broken pipe.
- A server that expects TLS closes a plain connection silently.
- A server without TLS never answers a TLS handshake.
- With TLS 1.3, a server rejects a client certificate only after the TLS handshake. We may then see
  only a closed connection.
"""

from __future__ import annotations

import socket
import ssl
from contextlib import closing, suppress
from typing import Final

from coordq.engine import schema
from coordq.engine.deadline import Deadline
from coordq.engine.redis_errors import (
    CONNECTION_ERRORS,
    ConnectionLost,
    TooManyClients,
    blocked_connection_message,
    translate,
)
from coordq.engine.redis_url import RedisURL, wrong_url
from coordq.engine.sync_connection import RedisPyConnection, TLSConnection
from coordq.engine.wire import Endpoint, connection_options, pack
from coordq.errors import InvalidInput, RedisUnreachable

TIMEOUT_S: Final = 0.5
"""How long each diagnostic connection waits for the server's answer."""


def explain(
    error: Exception, endpoint: Endpoint, address: RedisURL, deadline: Deadline
) -> Exception:
    """Returns the error to raise because connecting to `endpoint` failed with `error`.

    It may block, so the async engine calls it in a thread.

    Raises:
        InvalidInput: If the URL is for a single server, but a Sentinel or a Cluster answers.
    """
    url_without_query, _, _ = address.shown.partition("?")
    scheme, _, location = url_without_query.partition("://")
    if endpoint.kind == "ssl":
        if _may_lack_tls(error) and _answers_without_tls(endpoint, deadline):
            plain_scheme = scheme.replace("rediss", "redis")
            return wrong_url(address, "does not use TLS", f"{plain_scheme}://{location}")
        if _was_closed(error) or "EOF occurred" in str(error):
            error = _why_tls_was_closed(endpoint, error)
            if isinstance(error, TooManyClients):
                return error
    elif _was_closed(error):
        greeting = _first_reply(endpoint, request=b"")
        if greeting.startswith(b"-"):  # An error reply, for example about `maxclients`.
            error = ConnectionError(greeting[1:].decode(errors="replace").strip())
        elif endpoint.kind == "tcp" and not scheme.startswith("rediss") and _has_tls(endpoint):
            tls_scheme = scheme.replace("redis", "rediss")
            return wrong_url(address, "expects TLS", f"{tls_scheme}://{location}")
    return _explain_handshake(error, endpoint, address)


def _may_lack_tls(error: Exception) -> bool:
    """Returns whether a TLS handshake failed as it would with a server that has no TLS."""
    return "Timeout" in repr(error) or "WRONG_VERSION" in str(error) or _was_closed(error)


def _answers_without_tls(endpoint: Endpoint, deadline: Deadline) -> bool:
    """Returns whether a PING without TLS gets a Redis reply: a status (+) or an error (-)."""
    reply = _first_reply(endpoint, b"PING\r\n", deadline.limit(TIMEOUT_S))
    return reply.startswith((b"+", b"-"))


def _explain_handshake(error: Exception, endpoint: Endpoint, address: RedisURL) -> Exception:
    """Translates the error, with better advice for a sandbox, or a rejected AUTH or SELECT."""
    if isinstance(cause := error.__context__, PermissionError):
        # Keep retrying, since some firewalls give this error while a server restarts.
        message = blocked_connection_message(address.shown, cause)
        return ConnectionLost(message, refusal=RedisUnreachable(message, url=address.shown))
    refuses_select = "SELECT" in str(error)
    wants_no_password = "without any password" in str(error)
    if address.kind == "plain" and (refuses_select or wants_no_password):
        _check_mode(endpoint, address, with_login=refuses_select)
    translated = translate(error, "connect", address)
    # `translate` uses "script-error" for every error reply that it does not recognize.
    is_unknown_refusal = getattr(translated, "code", "") == "script-error"
    db = endpoint.options.get("db")
    if db and is_unknown_refusal:
        return InvalidInput(
            f"The server at {address.shown} refuses database {db}: {str(error).strip()}. Leave the "
            "number out; a Cluster and many services have only database 0.",
            code="invalid-url",
            url=address.shown,
        )
    return translated


def _check_mode(endpoint: Endpoint, address: RedisURL, *, with_login: bool) -> None:
    """Raises InvalidInput if the server is a Sentinel or Cluster node but the URL disagrees.

    The check reads INFO on a new connection, without selecting a database. It logs in only if
    `with_login` is true.
    """
    options = {**endpoint.options, "db": 0}
    if not with_login:
        options |= {"password": None, "credential_provider": None}
    endpoint = Endpoint(endpoint.kind, options)
    options = connection_options(endpoint, name="coordq", reply_timeout_s=TIMEOUT_S)
    with suppress(*CONNECTION_ERRORS), closing(RedisPyConnection(endpoint, options)) as probe:
        probe.send(pack(("INFO",)))
        info = schema.read_info(probe.receive())
        schema.check_mode(info, address)


def _was_closed(error: Exception) -> bool:
    """Returns whether redis-py or the system reports that the server closed the connection."""
    closed = BrokenPipeError | ConnectionResetError
    causes = (error, error.__cause__, error.__context__)
    return any(isinstance(cause, closed) for cause in causes) or "closed by server" in str(error)


def _why_tls_was_closed(endpoint: Endpoint, error: Exception) -> Exception:
    """Probes why the server closes TLS connections.

    Returns `error` if the probe finds no reason.
    """
    timeouts = {"socket_timeout": TIMEOUT_S, "socket_connect_timeout": TIMEOUT_S}
    try:
        # Use the private `_connect`, because `connect` sends commands and this probe must only
        # read.
        with TLSConnection(**{**endpoint.options, **timeouts})._connect() as connection:  # noqa: SLF001
            connection.recv(512)
    # The server kept the connection open, or is down. Neither explains the original error.
    except TimeoutError, ConnectionRefusedError:
        return error
    except CONNECTION_ERRORS as alert:
        if "ALERT" in str(alert):
            return alert
    # There was no TLS alert, so assume that the server is at `maxclients`. Such a server closes
    # connections without an alert.
    return TooManyClients(str(error))


def _first_reply(endpoint: Endpoint, request: bytes, wait_s: float = TIMEOUT_S) -> bytes:
    """Sends `request` without TLS, and returns the reply, or b"" if there is none."""
    with suppress(OSError), _connect(endpoint, wait_s) as connection:
        if request:
            connection.sendall(request)
        return connection.recv(512)
    return b""


def _has_tls(endpoint: Endpoint) -> bool:
    """Returns whether the server presents a certificate; it need not be one that we trust."""
    try:
        with _connect(endpoint) as connection:
            host = endpoint.options.get("host", "localhost")
            # Find out whether the server uses TLS, by starting a handshake that trusts no
            # certificates. A verification error proves that the server presented a certificate.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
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
