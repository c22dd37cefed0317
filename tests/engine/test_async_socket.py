"""The async engine's own connection behaves as that of redis-py does."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from redis.connection import parse_url

from coordq.engine.async_engine import open_async_engine
from coordq.engine.async_socket import AsyncRedisPyConnection, AsyncSocketConnection
from coordq.engine.redis_url import server_options
from coordq.errors import RedisAccessDenied
from tests.servers import Server

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    "url",
    [
        "redis://",
        "redis://Example.org:7000/3",
        "redis://:p%40ss@[::1]:7000/",
        "rediss://an%20user:secret@example.org",
        "unix://user:secret@/run/a%20redis.sock",
    ],
)
def test_a_url_means_the_same_as_to_redis_py(url: str) -> None:
    """Users give one URL to coordq and to other libraries."""
    expected = dict(parse_url(url))
    expected.pop("connection_class", None)

    assert server_options(url)[1] == expected


@pytest.mark.parametrize(
    ("query", "kind"),
    [("", AsyncSocketConnection), ("?socket_connect_timeout=30", AsyncRedisPyConnection)],
)
async def test_both_kinds_log_in_and_carry_large_values(
    new_server: Callable[..., Server], query: str, kind: type
) -> None:
    """An option in the URL chooses the kind of connection, and must change nothing else."""
    server = new_server()
    async with await open_async_engine(server.url) as admin:
        await admin.execute(0, "ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
    where, value = f"127.0.0.1:{server.port}/2{query}", b"x" * 5_000_000

    async with await open_async_engine(f"redis://app:secret@{where}", name="mine") as engine:
        connection = await engine.connect(0)
        await connection.close()
        assert type(connection) is kind
        assert await engine.execute(0, "ECHO", value) == value
        info = (await engine.execute(0, "CLIENT", "INFO")).split()
        assert {b"user=app", b"db=2", b"name=mine"} <= set(info)
    for login in ("app:wrong", ":unasked"):
        with pytest.raises(RedisAccessDenied, match="refused the login"):
            await open_async_engine(f"redis://{login}@{where}")
