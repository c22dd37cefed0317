"""The async engine's connection to a server, over which concurrent callers pipeline requests.

redis-py imports all of its commands, clients and metrics at once, which takes about a third of a
worker's memory and startup time. A plain socket needs none of it: hiredis parses the replies. For
TLS and special options, redis-py opens the socket and hands it over.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import deque
from typing import Any, Final, Self, cast

import hiredis

from coordq.base.clock import monotonic, now_ms
from coordq.engine.redis_errors import ReplyError, ignore_refused_command
from coordq.engine.server_discovery import LOGIN_OPTIONS
from coordq.engine.wire import Endpoint, Greeting, pack

STUCK_AFTER_S: Final = 0.5
"""How long the server may stay silent before a connection with a cancelled call is replaced.

Normally, a call's timeout detects a frozen server. This check covers callers that always cancel
their calls before that timeout.
"""
_CLOSED: Final = "Connection closed by server."
_KNOWN_OPTIONS: Final = frozenset({"host", "port", "path", "db", *LOGIN_OPTIONS})


def is_plain(endpoint: Endpoint) -> bool:
    """Returns whether `AsyncSocketConnection` supports the endpoint's transport and options."""
    return endpoint.kind != "ssl" and endpoint.options.keys() <= _KNOWN_OPTIONS


class AsyncSocketConnection(asyncio.Protocol):
    """A PipelinedConnection over TCP or a Unix socket. Raises OSError, and ReplyError in `open`.

    Redis answers in order, so each reply belongs to the oldest caller. A cancelled caller keeps
    its place in the queue, and its replies are dropped.

    Args:
        options: The result of `wire.connection_options`.
    """

    def __init__(self, endpoint: Endpoint, options: dict[str, Any]) -> None:
        self.endpoint = endpoint
        self.is_closed = False
        self._options = options
        self._parser = hiredis.Reader(protocolError=ConnectionError, replyError=ReplyError)
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport
        self._callers: deque[tuple[asyncio.Future[list[Any]], int]] = deque()
        """Each waiting caller's future and number of expected replies, oldest first."""
        self._replies: list[Any] = []
        """The replies received so far for the oldest caller."""
        self._silent_since = 0.0
        self._has_caller_given_up = False
        self._why_lost = ""

    # -- Opening the connection --------------------------------------------------------------------

    async def open(self, greeting: Greeting) -> Self:
        """Connects, authenticates and sends the greeting."""
        await self._connect()
        try:
            self._keep_alive()
            await self._handshake(greeting)
        except BaseException:
            self._abort(_CLOSED)
            raise
        return self

    async def _connect(self) -> None:
        options = self._options
        host = options.get("host", "localhost")
        port = options.get("port", 6379)
        path = options.get("path", "") if self.endpoint.kind == "unix" else None
        try:
            async with asyncio.timeout(options["socket_connect_timeout"]):
                if path is not None:
                    await self._loop.create_unix_connection(lambda: self, path)
                else:
                    await self._loop.create_connection(lambda: self, host, port)
        except OSError as error:
            # DNS errors have their own error numbers, which `strerror` does not know.
            if error.errno and not isinstance(error, socket.gaierror):
                why = os.strerror(error.errno)
            else:
                why = str(error) or "timed out"
            where = f"{host}:{port}" if path is None else path
            raise ConnectionError(f"Error connecting to {where}: {why}") from error

    def _keep_alive(self) -> None:
        if self._options.get("socket_keepalive") and not self._transport.is_closing():
            connection = self._transport.get_extra_info("socket")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in self._options["socket_keepalive_options"].items():
                connection.setsockopt(socket.IPPROTO_TCP, option, value)

    async def _handshake(self, greeting: Greeting) -> None:
        options = self._options
        try:
            if options.get("username"):
                await self._require("AUTH", options["username"], options.get("password", ""))
            elif options.get("password"):
                await self._require("AUTH", options["password"])
            if options.get("db"):
                await self._require("SELECT", options["db"])
            set_name = pack(("CLIENT", "SETNAME", options["client_name"]))
            greeting.sent_ms = now_ms()
            named, *greeting.replies = await self.request([set_name, *greeting.requests])
        except ConnectionResetError:
            # If the server sent an error before closing the connection, raise that error, which
            # says why the connection was rejected.
            if self._replies:
                _raise_if_error(self._replies[0])
            raise
        with ignore_refused_command():  # Naming the connection is optional.
            _raise_if_error(named)

    async def _require(self, *command: str) -> None:
        [reply] = await self.request([pack(command)])
        _raise_if_error(reply)

    # -- Sending requests to Redis -----------------------------------------------------------------

    @property
    def is_stuck(self) -> bool:
        """Whether the connection appears to hang.

        This is True if a caller has stopped waiting for its reply, and the server has sent nothing
        for `STUCK_AFTER_S`.
        """
        return self._has_caller_given_up and monotonic() - self._silent_since > STUCK_AFTER_S

    async def request(self, requests: list[bytes]) -> list[Any]:
        """Sends requests in one packet. Returns the replies, including errors as exceptions."""
        if self._why_lost or self._transport.is_closing():  # uvloop would raise a RuntimeError
            raise ConnectionResetError(self._why_lost or _CLOSED)
        if not self._callers:
            self._silent_since = monotonic()
        future: asyncio.Future[list[Any]] = self._loop.create_future()
        try:
            self._callers.append((future, len(requests)))
            self._transport.write(b"".join(requests))
        # Close the connection after an interrupt such as Ctrl-C. Replies are matched to `_callers`
        # by their order. If this caller was added but its request was not sent, later replies would
        # go to the wrong callers.
        except BaseException:
            self._abort("a request was interrupted")
            raise
        try:
            replies = await future
        except asyncio.CancelledError:
            self._has_caller_given_up = bool(self._callers)
            raise
        finally:
            if self.is_closed:
                await self.close()  # Finish a postponed close if no other caller is still waiting.
        if not replies:
            raise ConnectionResetError(self._why_lost)
        return replies

    async def close(self) -> None:
        """Closes the connection once no caller is waiting for a reply."""
        self.is_closed = True
        if all(future.done() for future, _ in self._callers):
            self._abort("the connection was closed")

    def _abort(self, why: str) -> None:
        """Closes the socket, and wakes all callers that are still waiting for a reply."""
        self._why_lost = self._why_lost or why
        if not self._transport.is_closing():
            # Use `abort`, because `close` first flushes the write buffer, which would hang if the
            # server has stopped reading.
            self._transport.abort()
        while self._callers:
            future, _ = self._callers.popleft()
            if not future.done():
                future.set_result([])

    # -- Callbacks of asyncio.Protocol -------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keeps the transport."""
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Passes complete replies to their callers."""
        try:
            self._silent_since = monotonic()
            self._has_caller_given_up = False
            self._parser.feed(data)
            while (reply := self._parser.gets()) is not False:  # False means an incomplete reply.
                self._deliver(reply)
        except ConnectionError as error:
            self._abort(str(error))
        # An interrupt such as Ctrl-C may have lost a reply. Close the connection, because later
        # replies would reach the wrong callers.
        except BaseException:
            self._abort("a reply was interrupted")
            raise

    def _deliver(self, reply: Any) -> None:
        self._replies.append(reply)
        if not self._callers:
            raise ConnectionError(f"the server sent {reply!r:.200} without a request")
        future, expected = self._callers[0]
        if len(self._replies) == expected:
            if not future.done():
                future.set_result(self._replies)
            self._callers.popleft()
            self._replies = []

    def eof_received(self) -> None:
        """Fails all pending requests, including those that are still in the write buffer."""
        self._abort(_CLOSED)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fails all pending requests."""
        self._abort(str(exc or "") or _CLOSED)


class AsyncRedisPyConnection(AsyncSocketConnection):
    """A connection opened by redis-py, used if the URL needs TLS or other special options."""

    async def open(self, greeting: Greeting) -> Self:
        """Connects, authenticates and sends the greeting. May raise redis-py's own exceptions."""
        from ssl import SSLError

        opener = self._make_opener()
        try:
            await opener.connect()
            set_name = pack(("CLIENT", "SETNAME", self._options["client_name"]))
            await opener.send_packed_command(set_name, check_health=False)
            with ignore_refused_command():  # Naming the connection is optional.
                await opener.read_response()
        except BaseException as error:
            if opener.is_connected:
                self._take_over(opener)
                await self.close()
            if isinstance(error.__context__, SSLError):
                # Raise the underlying TLS error, because redis-py 5's own error hides the reason.
                raise error.__context__ from None
            raise
        self._take_over(opener)
        try:
            if greeting.requests:
                greeting.sent_ms = now_ms()
                greeting.replies = await self.request(greeting.requests)
        except BaseException:
            await self.close()
            raise
        return self

    def _make_opener(self) -> Any:
        from redis.asyncio import Connection, SSLConnection, UnixDomainSocketConnection

        from coordq.engine import tls

        kinds: dict[str, type[Any]] = {
            "tcp": Connection,
            "ssl": SSLConnection,
            "unix": UnixDomainSocketConnection,
        }
        # Use the engine's timeouts instead of redis-py's, which rely on asyncio.wait_for. On Python
        # 3.11, wait_for swallows a cancellation that arrives just after a request is sent.
        options = self._options | {"socket_timeout": None, "client_name": None}
        opener = kinds[self.endpoint.kind](**tls.without_tls_options(options))
        # Clearing these attributes stops redis-py from sending CLIENT SETINFO.
        for name in ("driver_info", "lib_name", "lib_version"):
            setattr(opener, name, None)
        if self.endpoint.kind == "ssl":
            opener.ssl_context.context = tls.make_context(options)
        return opener

    def _take_over(self, opener: Any) -> None:
        """Takes over the socket of a redis-py connection, using redis-py's private attributes."""
        # Keep a reference to the writer, which would close the socket if it were garbage collected.
        self._writer: asyncio.StreamWriter = opener._writer  # noqa: SLF001
        opener._reader = opener._writer = None  # noqa: SLF001
        self.connection_made(self._writer.transport)
        if not self._transport.is_closing():
            self._transport.set_protocol(self)


def _raise_if_error(reply: object) -> None:
    if isinstance(reply, ReplyError):
        raise reply
