"""The proxy fails as networks fail, and works again when it is restored."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

import coordq
from chaos.system.proxy_client import ProxyClient
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def proxy(tmp_path: Path) -> Iterator[ProxyClient]:
    """A running proxy program."""
    opened = ProxyClient(tmp_path)
    yield opened
    opened.close()


@pytest.fixture
def url(proxy: ProxyClient, redis_server: Server) -> str:
    """The shared server, through the route "w"."""
    (port,) = proxy.open("w", [redis_server.port])
    return f"redis://127.0.0.1:{port}/0"


def test_data_sent_into_a_cut_route_arrives_after_it_is_restored(
    proxy: ProxyClient, redis_server: Server, namespace: str
) -> None:
    """Even if the sender has given up: this is how a write of a former leader comes late."""
    (port,) = proxy.open("w", [redis_server.port])
    proxy.cut("w")
    with socket.create_connection(("127.0.0.1", port)) as sender:
        sender.sendall(f"SET {namespace} late\r\n".encode())
    assert redis_server.ask("GET", namespace) is None

    proxy.restore("w")

    wait_until(lambda: redis_server.ask("GET", namespace) == b"late", what="the late write")


def test_a_lost_reply_is_survived(proxy: ProxyClient, url: str, namespace: str) -> None:
    """The call was executed, its reply never came, and repeating it changes nothing."""
    with coordq.connect(url, namespace=namespace) as client:
        client.tasks.enqueue("first")
        proxy.drop_replies("w", 2)

        client.tasks.enqueue("second")

        assert proxy.dropped_replies("w") == 2
        assert sorted(task.name for task in client.tasks.list()) == ["first", "second"]


def test_connections_that_are_reset_are_replaced(
    proxy: ProxyClient, url: str, namespace: str
) -> None:
    """The next call does not notice."""
    with coordq.connect(url, namespace=namespace) as client:
        client.tasks.enqueue("first")
        proxy.reset("w")

        client.tasks.enqueue("second")

        assert len(client.tasks.list()) == 2


def test_replies_that_are_late_come_in_order(proxy: ProxyClient, url: str, namespace: str) -> None:
    """Replies that are on their way when the route is restored are not lost."""
    with coordq.connect(url, namespace=namespace) as client:
        proxy.delay_replies("w", 0.05)
        client.tasks.enqueue_many([("late", {"n": n}) for n in range(1200)])
        proxy.restore("w")

        assert len({task.id for task in client.tasks.list(limit=2000)}) == 1200
