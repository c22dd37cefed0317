"""The async engine's connection to a server, over which concurrent callers pipeline requests.

redis-py connects and logs in. Its connection serves one caller at a time, so this module then takes
over the socket. hiredis parses the replies as they arrive, and a queue matches them to callers.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections import deque
from collections.abc import Mapping
from ssl import SSLError
from typing import Any, Final, NamedTuple, Self

import hiredis
import redis

import coordq.engine.early_imports  # noqa: F401
from coordq.base.clock import monotonic, now_ms
from coordq.engine import tls
from coordq.engine.redis_errors import ignore_refused_command
from coordq.engine.wire import Endpoint, Greeting, disable_client_info, pack

STUCK_AFTER_S: Final = 0.5
"""How long the server may stay silent before a connection with a cancelled call is replaced.

Normally, a call's timeout detects a frozen server. This check covers callers that always cancel
their calls before that timeout.
"""


class _TLSConnection(redis.asyncio.SSLConnection):
    """redis-py's TLS connection, which verifies `server_name` instead of its host."""

    server_name: str

    def _connection_arguments(self) -> Mapping[str, Any]:
        return {**super()._connection_arguments(), "server_hostname": self.server_name}


_CONNECTION_CLASSES: Final[Mapping[str, type[Any]]] = {
    "tcp": redis.asyncio.Connection,
    "ssl": _TLSConnection,
    "unix": redis.asyncio.UnixDomainSocketConnection,
}
_CLOSED: Final = "Connection closed by server."
_inherited: Final[list[Any]] = []
"""The redis-py connections of the parent process, which a forked process keeps alive."""


class _Caller(NamedTuple):
    future: asyncio.Future[None]
    """Resolved when all replies have arrived, or the connection is lost."""
    expected: int
    replies: list[Any]


class _RedisProtocol(asyncio.Protocol):
    """Gives each reply to the oldest caller, without an asyncio task that would have to wake up."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.callers: deque[_Caller] = deque()
        """The callers whose replies have not all arrived, oldest first."""
        self.silent_since = 0.0
        self.has_caller_given_up = False
        self.why_lost = ""
        self._parser = hiredis.Reader(
            protocolError=redis.InvalidResponse,
            replyError=redis.connection.DefaultParser.parse_error,
        )
        transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed(data)
            while self.callers and (reply := self._parser.gets()) is not False:
                self._deliver(reply)
        # Such an error answers only the oldest request. Later ones may have run, and count as lost.
        except redis.RedisError as error:
            if not self.callers[0].future.done():
                self.callers[0].future.set_exception(error)
            self.abort(str(error))
        # Any error, even Ctrl-C, may have lost a reply. Later ones would reach the wrong callers.
        except BaseException:
            self.abort("a reply was interrupted")
            raise

    def _deliver(self, reply: Any) -> None:
        if isinstance(reply, redis.ConnectionError):  # Examples are LOADING and NOAUTH.
            raise reply
        self.silent_since = monotonic()
        self.has_caller_given_up = False
        caller = self.callers[0]
        caller.replies.append(reply)
        if len(caller.replies) == caller.expected:
            self._wake_oldest()

    def _wake_oldest(self) -> None:
        future = self.callers[0].future
        if not future.done():
            future.set_result(None)
        self.callers.popleft()

    def connection_lost(self, error: Exception | None) -> None:
        self.abort(str(error or "") or _CLOSED)

    def abort(self, why: str) -> None:
        """Closes the socket, and wakes all callers that are still waiting for a reply."""
        self.why_lost = self.why_lost or why
        # redis-py would first flush the write buffer, which hangs if the server stops reading.
        if not self.transport.is_closing():
            self.transport.abort()
        while self.callers:
            self._wake_oldest()


class AsyncSocketConnection:
    """A PipelinedConnection over a redis-py connection. Raises redis-py's errors and OSError.

    Redis answers in order, so each reply belongs to the oldest caller. A cancelled caller keeps
    its place in the queue, and its replies are dropped. A lost connection is never reopened.

    Args:
        options: The result of `wire.connection_options`.
    """

    def __init__(self, endpoint: Endpoint, options: dict[str, Any]) -> None:
        self.endpoint = endpoint
        self.is_closed = False
        self._name = options["client_name"]
        self._redis = _make_connection(endpoint, options)
        self._protocol: _RedisProtocol
        weakref.finalize(self, _keep_if_inherited, self._redis, os.getpid())

    async def open(self, greeting: Greeting) -> Self:
        """Connects, authenticates and sends the greeting."""
        try:
            await self._connect()
            await self._greet(greeting)
            # Take over the transport, which redis-py keeps private. Its public
            # `send_packed_command` reconnects silently, and disconnects if a caller is cancelled.
            self._protocol = _RedisProtocol(self._redis._writer.transport)  # noqa: SLF001
        except BaseException:
            await self._redis.disconnect(nowait=True)
            raise
        return self

    async def _connect(self) -> None:
        try:
            await self._redis.connect()
        except redis.ConnectionError as error:
            raise _clearest_error(error, self.endpoint) from None

    async def _greet(self, greeting: Greeting) -> None:
        set_name = pack(("CLIENT", "SETNAME", self._name))
        greeting.sent_ms = now_ms()
        await self._redis.send_packed_command([set_name, *greeting.requests], check_health=False)
        with ignore_refused_command():  # Naming the connection is optional.
            await self._redis.read_response()
        greeting.replies = [await self._read_greeting() for _ in greeting.requests]

    async def _read_greeting(self) -> Any:
        try:
            return await self._redis.read_response()
        except redis.ResponseError as error:
            return error

    @property
    def is_stuck(self) -> bool:
        """Whether the connection appears to hang.

        This is True if a caller has stopped waiting for its reply, and no reply has arrived for
        `STUCK_AFTER_S`.
        """
        protocol = self._protocol
        return protocol.has_caller_given_up and monotonic() - protocol.silent_since > STUCK_AFTER_S

    async def request(self, requests: list[bytes]) -> list[Any]:
        """Sends requests in one packet. Returns the replies, including errors as exceptions."""
        protocol = self._protocol
        if protocol.why_lost or protocol.transport.is_closing():  # uvloop would raise RuntimeError
            raise ConnectionResetError(protocol.why_lost or _CLOSED)
        if not protocol.callers:
            protocol.silent_since = monotonic()
        caller = _Caller(asyncio.get_running_loop().create_future(), len(requests), [])
        try:
            protocol.callers.append(caller)
            protocol.transport.write(b"".join(requests))
        # Close the connection after an interrupt such as Ctrl-C. If this caller was added but its
        # request was not sent, later replies would go to the wrong callers.
        except BaseException:
            protocol.abort("a request was interrupted")
            raise
        try:
            await caller.future
        except asyncio.CancelledError:
            protocol.has_caller_given_up = bool(protocol.callers)
            raise
        finally:
            if self.is_closed:
                await self.close()  # Finish a postponed close if no other caller is still waiting.
        if len(caller.replies) < caller.expected:
            raise ConnectionResetError(protocol.why_lost)
        return caller.replies

    async def close(self) -> None:
        """Closes the connection once no caller is waiting for a reply."""
        self.is_closed = True
        if all(caller.future.done() for caller in self._protocol.callers):
            self._protocol.abort("the connection was closed")
            await self._redis.disconnect(nowait=True)


def _make_connection(endpoint: Endpoint, options: dict[str, Any]) -> Any:
    """Returns a redis-py connection that is not yet open."""
    overrides = {
        # The engine has its own timeouts. redis-py's would start a timer for each read and write.
        "socket_timeout": None,
        # redis-py would fail to connect to a server that has disabled the CLIENT command.
        "client_name": None,
    }
    connection = _CONNECTION_CLASSES[endpoint.kind](**tls.without_tls_options(options) | overrides)
    disable_client_info(connection)
    if endpoint.kind == "ssl":
        connection.ssl_context.context = tls.make_context(options)
        connection.server_name = tls.server_name(connection.host, options)
    return connection


def _keep_if_inherited(connection: Any, owner_pid: int) -> None:
    """Keeps a redis-py connection from being garbage-collected in a forked process.

    redis-py would close it. That removes the socket from the epoll instance that the process shares
    with its parent, so the parent would miss its replies.
    """
    if os.getpid() != owner_pid:
        _inherited.append(connection)


def _clearest_error(error: redis.ConnectionError, endpoint: Endpoint) -> Exception:
    """Returns the error that says best why redis-py could not connect."""
    if isinstance(error.__cause__, redis.RedisError):
        return error.__cause__  # redis-py 5.0 wraps a refused login on a Unix socket.
    reason = error.__context__
    if isinstance(reason, SSLError):
        return reason  # redis-py 5 drops the message.
    if isinstance(reason, ConnectionRefusedError):
        # No version of redis-py says "refused". They give only the number of the error.
        host = endpoint.options.get("host", "localhost")
        port = endpoint.options.get("port", 6379)
        where = endpoint.options.get("path", f"{host}:{port}")
        return ConnectionRefusedError(f"Error connecting to {where}: Connection refused")
    return error
