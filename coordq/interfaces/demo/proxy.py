"""A proxy in front of Redis, with which the team demo cuts the connections of one agent."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final, Self
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

CHUNK_BYTES: Final = 65_536
REDIS_PORT: Final = 6379


class DemoProxy:
    """Forwards connections from the socket file `path` to a redis:// or unix:// address."""

    def __init__(self, url: str, path: Path) -> None:
        self._target = target = urlsplit(url)
        self._path = path
        self._is_cut = False
        self._connections: set[asyncio.StreamWriter] = set()
        self._idle = asyncio.Event()
        self._idle.set()
        query = {name: value for name, value in parse_qsl(target.query) if "socket" not in name}
        if target.scheme == "redis" and target.path.strip("/"):
            query.setdefault("db", target.path.strip("/"))
        credentials = "".join(target.netloc.rpartition("@")[:2])
        self.url = f"unix://{credentials}{quote(str(path))}?{urlencode(query)}"
        """The address of Redis through the proxy."""

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_unix_server(self._forward, self._path)
        return self

    async def __aexit__(self, *_error: object) -> None:
        self._server.close()
        self.cut()
        await self._idle.wait()

    def cut(self) -> int:
        """Close all connections, and each new one until `restore`. Returns how many were open."""
        self._is_cut = True
        for connection in self._connections:
            connection.transport.abort()
        return len(self._connections)

    def restore(self) -> None:
        """Forward new connections again."""
        self._is_cut = False

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(writer)
        self._idle.clear()
        try:
            with suppress(OSError):  # the agent's client reports an unreachable Redis
                if not self._is_cut:
                    from_redis, to_redis = await self._connect()
                    await asyncio.gather(_copy(reader, to_redis), _copy(from_redis, writer))
        finally:
            writer.close()
            self._connections.discard(writer)
            if not self._connections:
                self._idle.set()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self._target.scheme == "unix":
            return await asyncio.open_unix_connection(unquote(self._target.path))
        host = self._target.hostname or "localhost"
        return await asyncio.open_connection(host, self._target.port or REDIS_PORT)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        with suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                writer.write(data)
                await writer.drain()
    finally:
        writer.close()
