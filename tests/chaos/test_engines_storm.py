"""Everybody connects at once, and again after a restart; and hosts disappear silently."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest

from coordq import connect
from coordq.engine.async_engine import AsyncEngine, open_async_engine
from coordq.engine.async_socket import AsyncSocketConnection
from coordq.engine.sync_connection import RedisPyConnection
from coordq.engine.sync_engine import open_engine
from coordq.errors import RedisUnreachable
from coordq.work.tasks.queues.calls import count_tasks
from tests.chaos.execution_log import ExecutionLog
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async

pytestmark = pytest.mark.long


NewServer = Callable[..., Server]
CLIENTS = 300


def test_three_hundred_clients_connect_and_reconnect_at_once(
    new_server: NewServer, namespace: str, tmp_path: Path
) -> None:
    """Each client blocks on something, and all return after a restart; a fleet is among them."""
    server = new_server(appendonly="yes", appendfsync="always")

    async def run_all() -> None:
        async with AsyncExitStack() as stack:
            engines = await asyncio.gather(*(connect_client(stack, n) for n in range(CLIENTS)))
            waiting = [asyncio.create_task(block(engine)) for engine in engines]
            await wait_until_async(lambda: blocked(server) >= CLIENTS, within=60, what="all")

            server.kill9()
            server.start()  # not in a thread: with that it would end
            await wait_until_async(lambda: blocked(server) >= CLIENTS, within=60, what="all again")
            server.ask("RPUSH", f"{namespace}:bell", *range(CLIENTS))

            assert all(await asyncio.gather(*waiting))
            assert len(await asyncio.gather(*(e.run(count_tasks(0)) for e in engines))) == CLIENTS

    async def connect_client(stack: AsyncExitStack, number: int) -> AsyncEngine:
        opening = open_async_engine(
            server.url, namespace=namespace, redis_timeout_s=60, name=f"storm-{number}"
        )
        return await stack.enter_async_context(await opening)

    async def block(engine: AsyncEngine) -> object:
        return await engine.execute(0, "BLPOP", f"{namespace}:bell", 60, timeout_s=60)

    with (
        connect(server.url, namespace=namespace, redis_timeout=60) as client,
        ExecutionLog(tmp_path).fleet(server.url, namespace, processes=2),
    ):
        asyncio.run(run_all())
        assert client.tasks.run("echo", {"text": "back"}, wait_timeout=60) == "back"


def blocked(server: Server) -> int:
    """How many of these clients block on the server."""
    rows = server.ask("CLIENT", "LIST").splitlines()
    return sum(b"name=storm-" in row and b"cmd=blpop" in row for row in rows)


def test_clients_wait_for_a_free_connection(new_server: NewServer, namespace: str) -> None:
    """At `maxclients` a server closes new connections; clients retry, and report its reason."""
    server = new_server(maxclients="12")

    async def run_all() -> None:
        async def visit() -> None:
            async with await open_async_engine(
                server.url, namespace=namespace, redis_timeout_s=60
            ) as e:
                await e.execute(0, "PING")

        await asyncio.gather(*(visit() for _ in range(40)))

    asyncio.run(run_all())
    connections: list[socket.socket] = []
    try:
        wait_until(
            lambda: connect_one_more(server, connections) == 12, what="those of before to have left"
        )
        with pytest.raises(RedisUnreachable, match="max number of clients"):
            open_engine(server.url, namespace=namespace, redis_timeout_s=2)
    finally:
        for connection in connections:
            connection.close()


def connect_one_more(server: Server, connections: list[socket.socket]) -> int:
    """Tries to open one more connection; returns how many the server has accepted."""
    connection = socket.create_connection(("127.0.0.1", server.port))
    with suppress(ConnectionError):
        connection.sendall(b"PING\r\n")
        if connection.recv(64).startswith(b"+PONG"):
            connections.append(connection)
            return len(connections)
    connection.close()
    return len(connections)


def test_every_connection_has_keepalive(redis_url: str, namespace: str) -> None:
    """Without keepalive a blocked call would never learn that the host has disappeared."""
    with open_engine(redis_url, namespace=namespace) as engine:
        link = engine.open_connection(0)
        assert isinstance(link, RedisPyConnection)
        sync = link._connection._sock
        check_keepalive(sync)
        link.close()

    async def run_all() -> None:
        async with await open_async_engine(redis_url, namespace=namespace) as engine:
            link = await engine.connect(0)
            assert isinstance(link, AsyncSocketConnection)
            check_keepalive(link._protocol.transport.get_extra_info("socket"))
            await link.close()

    asyncio.run(run_all())


def check_keepalive(connection: socket.socket) -> None:
    """Checks that keepalive is on, with a limit of some ten seconds where that is possible."""
    assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        idle, every, tries, unheard_ms = (
            connection.getsockopt(socket.IPPROTO_TCP, getattr(socket, name))
            for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_USER_TIMEOUT")
        )
        assert idle + every * tries <= 12
        assert unheard_ms <= 10_000
