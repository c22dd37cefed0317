"""Connections to fakeredis, for users' unit tests."""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import hiredis
import redis

from coordq.errors import InvalidInput

_INFO_REPLY: Final = b"redis_version:7.0.0\r\nmaxmemory:0\r\n"
"""The reply to INFO, a command that fakeredis does not have."""


@cache
def get_server(name: str) -> Any:
    """Returns the fake server of this name: `fake://a` and `fake://b` share nothing."""
    try:
        import fakeredis
    except ImportError as error:
        raise InvalidInput(
            f"fake://{name} needs the package fakeredis: pip install 'coordq[fake]'.",
            code="invalid-url",
        ) from error
    return fakeredis.FakeServer()


def decode_commands(packed: bytes) -> list[list[bytes]]:
    """Returns the parts of each encoded command."""
    reader = hiredis.Reader()
    reader.feed(packed)
    return list(iter(reader.gets, False))  # noqa: FBT003 - what `gets` returns at the end


class FakeServerConnection:
    """A sync connection to a fake server."""

    def __init__(self, name: str) -> None:
        fake_server = get_server(name)
        import fakeredis

        self._client = fakeredis.FakeRedis(server=fake_server, protocol=2)
        # Remove redis-py's reply conversions, because the engine expects raw replies.
        self._client.response_callbacks.clear()
        self._sent: list[list[bytes]] = []

    def set_timeout(self, seconds: float) -> None:
        """Does nothing: a fake server always answers."""

    def send(self, packed: bytes) -> None:
        """Stores the request; `receive` runs it."""
        self._sent += decode_commands(packed)

    def receive(self) -> Any:
        """Runs the oldest request."""
        name, *args = self._sent.pop(0)
        if name == b"INFO":
            return _INFO_REPLY
        return self._client.execute_command(name.decode(), *args)

    def close(self) -> None:
        """Drops requests that have not run."""
        self._sent.clear()


class AsyncFakeServerConnection:
    """An async connection to a fake server."""

    is_closed = False
    is_stuck = False

    def __init__(self, name: str) -> None:
        fake_server = get_server(name)
        import fakeredis

        # The engine has its own timeouts.
        self._client = fakeredis.FakeAsyncRedis(server=fake_server, protocol=2, socket_timeout=None)
        # Remove redis-py's reply conversions, because the engine expects raw replies.
        self._client.response_callbacks.clear()

    async def request(self, requests: list[bytes]) -> list[Any]:
        """Runs the requests. Returns their replies, with errors as values."""
        return [await self._run(*command) for command in decode_commands(b"".join(requests))]

    async def _run(self, name: bytes, *args: bytes) -> Any:
        if name == b"INFO":
            return _INFO_REPLY
        try:
            return await self._client.execute_command(name.decode(), *args)
        except redis.ResponseError as error:
            return error

    async def close(self) -> None:
        """Closes the connection."""
        await self._client.connection_pool.disconnect()
