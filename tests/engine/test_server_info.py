"""Servers that answer INFO only outside scripts, as Redis Cloud does, or hide their limit."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import coordq
from coordq.engine.call import Call, make_room
from coordq.errors import Refused, StaleEpoch
from coordq.testing import InProcessWorker
from tests.proxy import LossyProxy
from tests.servers import ManagedServer, Server
from tests.waiting import wait_until

agent = coordq.Agent("app")


@agent.task
async def index(text: str) -> None:
    pass


@contextmanager
def proxy_with_info(server: ManagedServer) -> Iterator[str]:
    """Yields a URL at which clients can send INFO, although the server's scripts cannot."""
    command = re.compile(rb"\A(\*\d\r\n)\$4\r\nINFO\r\n")
    with LossyProxy(server.port) as proxy:
        proxy.rewrite = lambda request: command.sub(rb"\1$13\r\nPROVIDER-INFO\r\n", request)
        yield proxy.url


@pytest.fixture
def server(server_binary: Path) -> Iterator[ManagedServer]:
    with ManagedServer(server_binary, maxmemory="12mb", appendonly="yes") as started:
        yield started


@pytest.fixture
def client(server: ManagedServer) -> Iterator[coordq.Client]:
    with proxy_with_info(server) as url, coordq.connect(url) as connected:
        yield connected


def run_more_than_fits(client: coordq.Client) -> None:
    with InProcessWorker(client, agent):
        for _ in range(40):
            client.tasks.enqueue("index", {"text": "x" * 500_000}).result(timeout=60)


def fill_past_the_reserve(server: Server) -> None:
    server.ask("SETRANGE", "other", 20_000_000, "x")


@pytest.mark.integration
def test_room_is_made_for_new_tasks(client: coordq.Client) -> None:
    run_more_than_fits(client)


@pytest.mark.integration
def test_room_is_made_on_a_server_that_hides_its_limit(server: ManagedServer) -> None:
    with coordq.connect(server.url) as without_info:
        run_more_than_fits(without_info)


def test_the_reserve_has_its_bound(server: Server, client: coordq.Client) -> None:
    assert client.engine.run(make_room(0)).has_reserve

    fill_past_the_reserve(server)

    assert not client.engine.run(make_room(0)).has_reserve


@pytest.mark.integration
def test_the_memory_of_agents_keeps_to_its_share(client: coordq.Client) -> None:
    texts = (f"{number} " + "x" * 30_000 for number in range(150))

    with pytest.raises(Refused, match="a quarter of Redis's maxmemory"):
        list(map(client.memory.add, texts))


def test_a_new_server_rejects_the_old_leader(server: Server, client: coordq.Client) -> None:
    as_leader = Call("supervisor/publish_epoch", 0, (7,), bool)
    client.engine.run(as_leader)
    client.engine.run(as_leader)

    server.restart()

    with pytest.raises(StaleEpoch):
        client.engine.run(as_leader)


@pytest.mark.integration
def test_the_copy_is_renewed_while_the_connection_lasts(
    server: Server, client: coordq.Client
) -> None:
    """The proxy of a service keeps its clients connected through a failover."""
    as_leader = Call("supervisor/publish_epoch", 0, (7,), bool)
    client.engine.run(as_leader)
    server.ask("REPLICAOF", "127.0.0.1", 1)
    server.ask("REPLICAOF", "NO", "ONE")

    with pytest.raises(StaleEpoch):
        wait_until(lambda: client.engine.run(as_leader) is None, what="the rejection")


def test_an_ordinary_server_gets_no_copy(redis_server: Server, namespace: str) -> None:
    with coordq.connect(redis_server.url, namespace=namespace) as plain:
        plain.engine.run(make_room(0))

    assert redis_server.ask("KEYS", f"*{namespace}*server-info") == []
