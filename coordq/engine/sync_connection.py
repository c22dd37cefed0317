"""A blocking connection to one server, over redis-py's connection classes."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from typing import Any, Final

import redis

import coordq.engine.early_imports  # noqa: F401
from coordq.base.clock import now_ms
from coordq.engine import tls
from coordq.engine.redis_errors import ignore_refused_command
from coordq.engine.wire import Endpoint, Greeting, disable_client_info, pack

TIMEOUT_PRECISION_S: Final = 0.01
"""The smallest change of a socket timeout that is worth a system call."""


class TLSConnection(redis.SSLConnection):
    """redis-py's TLS connection, with the SSL context of `coordq.engine.tls`."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**tls.without_tls_options(options))
        self._tls_options = options

    def _connect(self) -> socket.socket:
        context = tls.make_context(self._tls_options)
        # Override the private `_connect`, the only suitable method in all redis-py versions.
        with redis.Connection._connect(self) as plain:  # noqa: SLF001
            name = tls.server_name(self.host, self._tls_options)
            return context.wrap_socket(plain, server_hostname=name)


class UnixConnection(redis.UnixDomainSocketConnection):
    """A Unix socket connection that works around redis-py 5.0 ignoring `socket_timeout`."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)  # type: ignore[no-untyped-call]
        self.socket_timeout = options.get("socket_timeout")


CONNECTION_CLASSES: Final[Mapping[str, type[Any]]] = {
    "tcp": redis.Connection,
    "ssl": TLSConnection,
    "unix": UnixConnection,
}


def receive_all(receive: Callable[[], Any], count: int) -> list[Any]:
    """Returns the next `count` replies of a connection, with errors as values."""
    replies = []
    for _ in range(count):
        try:
            replies.append(receive())
        except redis.ResponseError as error:
            replies.append(error)
    return replies


class RedisPyConnection:
    """A ServerConnection that is open and logged in. Raises redis-py's errors and OSError.

    Args:
        options: The result of `wire.connection_options`.
    """

    __slots__ = ("_connection", "_socket", "endpoint")

    def __init__(
        self, endpoint: Endpoint, options: dict[str, Any], greeting: Greeting | None = None
    ) -> None:
        self.endpoint = endpoint
        # Send CLIENT SETNAME ourselves below, instead of passing `client_name`. redis-py would fail
        # to connect to a server that has disabled the CLIENT command.
        self._connection = CONNECTION_CLASSES[endpoint.kind](**options | {"client_name": None})
        disable_client_info(self._connection)
        self._connection.connect()
        self._socket: socket.socket = self._connection._sock  # noqa: SLF001 - there is no public way
        greeting = greeting or Greeting()
        try:
            set_name = pack(("CLIENT", "SETNAME", options["client_name"]))
            greeting.sent_ms = now_ms()
            self.send(b"".join([set_name, *greeting.requests]))
            with ignore_refused_command():
                self.receive()
            greeting.replies = receive_all(self.receive, len(greeting.requests))
        except redis.RedisError:
            self.close()
            raise

    @property
    def has_only_host_names(self) -> bool:
        """Whether the server has a verified certificate that lists no IP address."""
        return tls.has_only_host_names(self._socket)

    def set_timeout(self, seconds: float) -> None:
        """Sets the socket timeout for later calls of `send` and `receive`."""
        if abs(seconds - (self._socket.gettimeout() or 0)) > TIMEOUT_PRECISION_S:
            self._socket.settimeout(seconds)

    def send(self, packed: bytes) -> None:
        """Sends an encoded request."""
        self._connection.send_packed_command((packed,), check_health=False)

    def receive(self) -> Any:
        """Receives the reply to the oldest open request."""
        return self._connection.read_response()

    def close(self) -> None:
        """Closes the connection."""
        self._connection.disconnect()

    def fileno(self) -> int:
        """Returns the socket's file descriptor, so that callers can poll for a reply."""
        return self._socket.fileno()
