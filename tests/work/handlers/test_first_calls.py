"""Concurrent first calls share the opening of the default client."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coordq
from coordq.errors import RedisUnreachable
from coordq.work.handlers.default_client import forget_clients
from tests.servers import Server

pytestmark = pytest.mark.integration

CALLERS = 20


@pytest.fixture
def server(new_server: Callable[..., Server], monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    made = new_server()
    monkeypatch.setenv("COORDQ_URL", made.url)
    forget_clients()
    yield made
    forget_clients()


def connections(server: Server) -> int:
    """Returns how many clients have opened a connection, each of which gives itself a name."""
    stats = server.ask("INFO", "commandstats").decode()
    return int(stats.partition("cmdstat_client|setname:calls=")[2].partition(",")[0])


def get_clients_in_threads() -> list[coordq.Client | RedisUnreachable]:
    barrier = threading.Barrier(CALLERS)

    def get(_: int) -> coordq.Client | RedisUnreachable:
        barrier.wait(60)
        try:
            return coordq.get_client()
        except RedisUnreachable as error:
            return error

    with ThreadPoolExecutor(CALLERS) as pool:
        return list(pool.map(get, range(CALLERS)))


def test_threads_open_one_connection(server: Server) -> None:
    assert set(get_clients_in_threads()) == {coordq.get_client()}
    assert connections(server) == 1


def test_threads_share_an_outage_and_a_later_call_tries_again(server: Server) -> None:
    """If each thread tried by itself, the last would wait for twenty timeouts.

    Only the error of a thread that has tried has a cause.
    """
    server.stop()
    errors = get_clients_in_threads()

    assert all(isinstance(error, RedisUnreachable) for error in errors)
    assert sum(getattr(error, "__cause__", None) is not None for error in errors) == 1
    server.start()
    assert coordq.get_client().queues.list() == []


async def test_coroutines_open_one_connection(server: Server) -> None:
    clients = await asyncio.gather(*(coordq.get_async_client() for _ in range(CALLERS)))

    assert len(set(clients)) == 1
    assert connections(server) == 1


@pytest.mark.usefixtures("server")
async def test_a_cancelled_first_caller_does_not_fail_the_others() -> None:
    first, second = (asyncio.create_task(coordq.get_async_client()) for _ in range(2))
    await asyncio.sleep(0)

    first.cancel()

    assert await second is await coordq.get_async_client()
