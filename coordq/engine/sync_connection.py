"""A blocking connection to one server, over redis-py's connection classes."""

from __future__ import annotations

# Connecting would import the first three later, when `features.loading` no longer holds up a fork.
import email.parser  # noqa: F401
import encodings.idna  # noqa: F401
import importlib.readers  # noqa: F401
import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import redis

from coordq.engine.redis_errors import ignore_refused_command
from coordq.engine.wire import pack

if TYPE_CHECKING:
    import ssl

    from coordq.engine.server_discovery import Endpoint


class TLSConnection(redis.SSLConnection):
    """redis-py's TLS connection, which can also use an SSL context of the application."""

    def __init__(self, ssl_context: ssl.SSLContext | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._given_context = ssl_context

    def _wrap_socket_with_ssl(self, sock: socket.socket) -> Any:
        if self._given_context is None:
            return super()._wrap_socket_with_ssl(sock)  # type: ignore[no-untyped-call]
        return self._given_context.wrap_socket(sock, server_hostname=self.host)


CONNECTION_CLASSES: Final[Mapping[str, type[Any]]] = {
    "tcp": redis.Connection,
    "ssl": TLSConnection,
    "unix": redis.UnixDomainSocketConnection,
}


class RedisPyConnection:
    """A ServerConnection that is open and logged in. Raises redis-py's errors and OSError.

    options: those that `wire.connection_options` returns.
    """

    __slots__ = ("_connection", "endpoint")

    def __init__(self, endpoint: Endpoint, options: dict[str, Any]) -> None:
        self.endpoint = endpoint
        # The name is set below, because redis-py fails to connect if CLIENT is disabled.
        self._connection = CONNECTION_CLASSES[endpoint.kind](**options | {"client_name": None})
        # Without these redis-py sends no CLIENT SETINFO, which no ACL rule of Redis 7.0 can allow.
        vars(self._connection).update(driver_info=None, lib_name=None, lib_version=None)
        self._connection.connect()
        try:
            self.send(pack(("CLIENT", "SETNAME", options["client_name"])))
            with ignore_refused_command():
                self.receive()
        except redis.RedisError:
            self.close()
            raise

    def send(self, packed: bytes) -> None:
        """Send an encoded request."""
        self._connection.send_packed_command((packed,), check_health=False)

    def receive(self, timeout_s: float | None = None) -> Any:
        """Receive the reply to the oldest open request."""
        if timeout_s is None:
            return self._connection.read_response()
        return self._connection.read_response(timeout=timeout_s)

    def close(self) -> None:
        """Close the connection."""
        self._connection.disconnect()

    def fileno(self) -> int:
        """The descriptor of its socket, to wait for a reply."""
        return int(self._connection._sock.fileno())  # noqa: SLF001 - there is no public way
