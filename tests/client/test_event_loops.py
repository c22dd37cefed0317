"""Tests of one async client that several event loops use."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq import AsyncClient, connect_async
from coordq.errors import RedisUnreachable, TaskCancelled, WaitTimeout
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def own_server() -> Iterator[Server]:
    """A server without other clients."""
    with Server() as server:
        yield server


@pytest.fixture
def shared(own_server: Server) -> Iterator[AsyncClient]:
    """A client whose first loop has ended."""
    client = asyncio.run(connect_async(own_server.url).__aenter__())
    yield client
    asyncio.run(client.close())


async def use(client: AsyncClient) -> None:
    """Use batches, more calls than there are connections, and waits."""
    handles = await asyncio.gather(*(client.tasks.enqueue("job") for _ in range(70)))
    await asyncio.gather(*(handle.describe() for handle in handles))
    await client.bus.publish("news", 1)
    waiting = asyncio.create_task(handles[0].result(60))
    with pytest.raises(WaitTimeout):
        await handles[1].result(0.01)
    await handles[0].cancel()
    with pytest.raises(TaskCancelled):
        await waiting


@pytest.mark.parametrize("threads", [1, 3])
def test_loops_share_a_client(shared: AsyncClient, own_server: Server, threads: int) -> None:
    """Flask and Django run each async view on a new loop, which must leave no connection open."""
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(lambda _: asyncio.run(use(shared)), range(3)))

    assert len(asyncio.run(shared.tasks.list(state="ready", limit=500))) == 3 * 69
    wait_until(lambda: "coordq" not in str(own_server.ask("CLIENT", "LIST")), what="no connection")


def test_close_ends_the_waits_of_other_loops(shared: AsyncClient, own_server: Server) -> None:
    """Otherwise a thread would keep an application from ending."""
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(asyncio.run, shared.tasks.run("job", wait_timeout=60))
        wait_until(lambda: "blpop" in str(own_server.ask("CLIENT", "LIST")), what="the wait")

        asyncio.run(shared.close())

        assert isinstance(waiting.exception(), RedisUnreachable)


def test_a_connection_that_is_not_awaited_says_so(url: str) -> None:
    """The async clients of redis-py need no `await`."""
    with pytest.raises(AttributeError, match=r"await coordq\.connect_async\(\)"):
        connect_async(url).tasks  # type: ignore[attr-defined]  # noqa: B018
