"""The async engine's connection to a server that needs neither TLS nor special options.

redis-py imports all of its commands, clients and metrics at once, which takes about a third of the
memory and of the start of a worker. A plain socket needs none of it: hiredis parses the replies.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import nullcontext
from typing import Any, Final

import hiredis

from coordq.engine.call import Argument
from coordq.engine.redis_errors import ReplyError, ignore_refused_command
from coordq.engine.server_discovery import LOGIN_OPTIONS, Endpoint
from coordq.engine.wire import pack

READ_BYTES: Final = 65_536
_KNOWN_OPTIONS: Final = frozenset({"host", "port", "path", "db", *LOGIN_OPTIONS})


def is_plain(endpoint: Endpoint) -> bool:
    """Returns whether an `AsyncSocketConnection` can do all that the endpoint asks for."""
    return endpoint.kind != "ssl" and endpoint.options.keys() <= _KNOWN_OPTIONS


class AsyncSocketConnection:
    """An AsyncServerConnection over TCP or a Unix socket. Raises ReplyError and OSError.

    Args:
        options: Those that `wire.connection_options` returns.
    """

    __slots__ = ("_options", "_parser", "_reader", "_writer", "endpoint")

    def __init__(self, endpoint: Endpoint, options: dict[str, Any]) -> None:
        self.endpoint = endpoint
        self._options = options
        self._parser = hiredis.Reader(protocolError=ConnectionError, replyError=ReplyError)
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter

    async def open(self) -> AsyncSocketConnection:
        """Connects and authenticates."""
        self._reader, self._writer = await self._connect()
        try:
            self._keep_alive()
            for command in self._handshake():
                await self.send(pack(command))
                is_optional = command[0] == "CLIENT"  # a connection can do without a name
                with ignore_refused_command() if is_optional else nullcontext():
                    await self.receive()
        except BaseException:
            await self.close()
            raise
        return self

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        options = self._options
        host = options.get("host", "localhost")
        port = options.get("port", 6379)
        path = options.get("path", "") if self.endpoint.kind == "unix" else None
        try:
            async with asyncio.timeout(options["socket_connect_timeout"]):
                if path is not None:
                    return await asyncio.open_unix_connection(path)
                return await asyncio.open_connection(host, port)
        except OSError as error:
            # A failed name lookup has numbers of its own, which `strerror` does not know.
            if error.errno and not isinstance(error, socket.gaierror):
                why = os.strerror(error.errno)
            else:
                why = str(error) or "timed out"
            where = f"{host}:{port}" if path is None else path
            raise ConnectionError(f"Error connecting to {where}: {why}") from error

    def _keep_alive(self) -> None:
        self._check_open()
        if self._options.get("socket_keepalive"):
            connection = self._writer.get_extra_info("socket")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in self._options["socket_keepalive_options"].items():
                connection.setsockopt(socket.IPPROTO_TCP, option, value)

    def _handshake(self) -> list[tuple[Argument, ...]]:
        options = self._options
        commands: list[tuple[Argument, ...]] = []
        if options.get("username"):
            commands.append(("AUTH", options["username"], options.get("password", "")))
        elif options.get("password"):
            commands.append(("AUTH", options["password"]))
        commands.append(("CLIENT", "SETNAME", options["client_name"]))
        if options.get("db"):
            commands.append(("SELECT", options["db"]))
        return commands

    def _check_open(self) -> None:
        if self._writer.is_closing():  # uvloop would raise a RuntimeError
            raise ConnectionResetError("Connection closed by server.")

    async def send(self, packed: bytes) -> None:
        """Sends an encoded request."""
        self._check_open()
        self._writer.write(packed)
        if self._writer.transport.get_write_buffer_size():
            await self._writer.drain()

    async def receive(self) -> Any:
        """Receives the reply to the oldest open request."""
        while (reply := self._parser.gets()) is False:  # no complete reply yet
            data = await self._reader.read(READ_BYTES)
            if not data:
                raise ConnectionResetError("Connection closed by server.")
            self._parser.feed(data)
        if isinstance(reply, ReplyError):
            raise reply
        return reply

    async def close(self) -> None:
        """Closes the connection."""
        # `close` would keep the socket until a silent server has taken the rest of a request.
        self._writer.transport.abort()
