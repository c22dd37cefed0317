"""Callers share one of redis-py's connections, and each gets its own replies or an error."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import redis

from coordq.engine.async_engine import open_async_engine
from coordq.engine.async_socket import AsyncSocketConnection
from coordq.engine.wire import Endpoint, Greeting, connection_options, pack
from coordq.errors import RedisAccessDenied, RedisUnreachable
from tests.servers import Server
from tests.waiting import wait_until_async

pytestmark = pytest.mark.integration

PING = pack(("PING",))
Pair = tuple[AsyncSocketConnection, asyncio.StreamWriter]


@asynccontextmanager
async def connected() -> AsyncIterator[Pair]:
    """Yields a connection, and the server's end of it, to which the test writes the replies."""
    accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readexactly(len(pack(("CLIENT", "SETNAME", "test"))))
        writer.write(b"+OK\r\n")
        accepted.put_nowait(writer)

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as listener:
        host, port = listener.sockets[0].getsockname()
        endpoint = Endpoint("tcp", {"host": host, "port": port})
        options = connection_options(endpoint, name="test", reply_timeout_s=60)
        connection = await AsyncSocketConnection(endpoint, options).open(Greeting())
        server = await accepted.get()
        try:
            yield connection, server
        finally:
            await connection.close()
            server.transport.abort()


async def send(connection: AsyncSocketConnection, *requests: bytes) -> asyncio.Task[list[Any]]:
    """Sends requests, and returns the asyncio task that waits for their replies."""
    caller = asyncio.create_task(connection.request(list(requests)))
    await asyncio.sleep(0)
    return caller


async def test_a_connection_logs_in_and_carries_large_values(
    new_server: Callable[..., Server],
) -> None:
    """It uses RESP2 and sends no CLIENT SETINFO, whatever the defaults of redis-py are."""
    server = new_server()
    async with await open_async_engine(server.url) as admin:
        await admin.execute(0, "ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
    where = f"127.0.0.1:{server.port}/2"
    value = b"x" * 5_000_000

    async with await open_async_engine(f"redis://app:secret@{where}", name="mine") as engine:
        assert await engine.execute(0, "ECHO", value) == value
        assert await engine.execute(0, "HGETALL", "missing") == []
        info = await engine.execute(0, "CLIENT", "INFO")
        assert {b"user=app", b"db=2", b"name=mine"} <= set(info.split())
        assert b"redis-py" not in info
    for login in ("app:wrong", ":unasked"):
        with pytest.raises(RedisAccessDenied, match="refused the login"):
            await open_async_engine(f"redis://{login}@{where}")


async def test_a_wrong_password_on_a_unix_socket_is_no_outage(
    new_server: Callable[..., Server], tmp_path_factory: pytest.TempPathFactory
) -> None:
    """redis-py 5.0 reports it as a failure to connect."""
    path = tmp_path_factory.mktemp("unix") / "s"
    new_server(unixsocket=str(path))

    with pytest.raises(RedisAccessDenied, match="refused the login"):
        await open_async_engine(f"unix://app:wrong@{path}")


async def test_a_refused_connection_is_described_in_words() -> None:
    """redis-py gives only the number of the error."""
    with pytest.raises(RedisUnreachable, match=r"127\.0\.0\.1:1: Connection refused"):
        await open_async_engine("redis://127.0.0.1:1", redis_timeout_s=0)


async def test_cancelling_all_tasks_in_the_middle_of_a_reply_mixes_nothing_up() -> None:
    """`asyncio.run` does that at its end, and the tasks may then clean up in Redis."""
    others = asyncio.all_tasks()
    async with connected() as (connection, server):
        await send(connection, PING, PING)
        server.write(b"+one\r\n*2\r\n$3\r\ntwo\r\n$5\r\nth")
        await asyncio.sleep(0.05)
        for task in asyncio.all_tasks() - others:
            task.cancel()

        later = await send(connection, PING)
        server.write(b"ree\r\n+mine\r\n")

        assert await later == [b"mine"]


async def test_a_caller_that_is_cancelled_while_sending_harms_no_other() -> None:
    """redis-py's own way of sending would close the connection."""
    async with connected() as (connection, server):
        first = await send(connection, pack(("ECHO", b"x" * 20_000_000)))
        second = await send(connection, PING)
        first.cancel()
        server.write(b"+first\r\n+second\r\n")

        assert await second == [b"second"]


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (b"-LOADING Redis is loading\r\n", redis.BusyLoadingError),
        (b"-NOAUTH Authentication required.\r\n", redis.AuthenticationError),
        (b"HTTP/1.1 400\r\n", redis.InvalidResponse),
    ],
)
async def test_only_the_oldest_caller_gets_the_error_that_ends_a_connection(
    reply: bytes, error: type[Exception]
) -> None:
    """The requests of the others may have run, so they must count as lost and not as refused."""
    async with connected() as (connection, server):
        first = await send(connection, PING)
        second = await send(connection, PING)
        server.write(reply + b"+PONG\r\n")

        with pytest.raises(error):
            await first
        with pytest.raises(ConnectionResetError):
            await second
        with pytest.raises(ConnectionResetError):
            await connection.request([PING])


async def test_a_request_starts_no_asyncio_task() -> None:
    """A worker would take it for one that the calling handler has started."""
    async with connected() as (connection, server):
        others = asyncio.all_tasks()
        caller = await send(connection, PING)
        assert asyncio.all_tasks() - others == {caller}

        server.write(b"+PONG\r\n")

        assert await caller == [b"PONG"]


async def test_closing_does_not_wait_for_a_server_that_has_stopped_reading() -> None:
    """The unsent request must not keep the socket open, nor reach the server much later."""
    async with connected() as (connection, _):
        socket = connection._protocol.transport.get_extra_info("socket")
        caller = await send(connection, pack(("ECHO", b"x" * 20_000_000)))
        caller.cancel()

        await connection.close()

        await wait_until_async(lambda: socket.fileno() == -1, what="the socket to close")
