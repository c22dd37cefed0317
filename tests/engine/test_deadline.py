"""`redis_timeout` ends a call to a silent Redis, and still leaves time for another server."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

import coordq
from coordq.engine.deadline import Deadline
from coordq.errors import InvalidOption, RedisUnreachable
from tests.clusters import Cluster
from tests.replicas import SentinelGroup
from tests.servers import Server
from tests.waiting import wait_until


@pytest.fixture(autouse=True)
def no_other_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A wait that ignores the deadline hangs, so no test has to measure time."""
    monkeypatch.setattr("coordq.engine.sync_engine.REPLY_TIMEOUT_S", 3600.0)
    monkeypatch.setattr("coordq.engine.engine_base.REPLY_TIMEOUT_S", 3600.0)
    monkeypatch.setattr("coordq.engine.server_discovery.CONNECT_TIMEOUT_S", 3600.0)


@pytest.mark.integration
def test_sync_calls_to_a_silent_redis_end(new_server: Callable[..., Server]) -> None:
    """They wait for a reply, for a new connection, or for their turn."""
    server = new_server()
    with ThreadPoolExecutor(50) as threads, coordq.connect(server.url) as client:
        handle = client.tasks.enqueue("mail")
        client.engine.redis_timeout_s = 1
        server.pause()
        try:
            calls = [threads.submit(handle.result)]
            calls += [threads.submit(client.tasks.enqueue, "mail") for _ in range(40)]
            assert {type(call.exception(60)) for call in calls} == {RedisUnreachable}
        finally:
            server.resume()


@pytest.mark.integration
def test_async_calls_to_a_silent_redis_end(
    new_server: Callable[..., Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    """If each began its timeout only when it had its turn, they would take minutes together."""
    monkeypatch.setattr("coordq.engine.async_pool.CALLS_MAX", 2)
    monkeypatch.setattr("coordq.engine.async_batcher.PAGE", 1)
    server = new_server()

    async def scenario() -> None:
        async with coordq.connect_async(server.url) as client:
            handle = await client.tasks.enqueue("mail")
            client.engine.redis_timeout_s = 1
            server.pause()
            try:
                enqueues = [client.tasks.enqueue("mail") for _ in range(200)]
                reads = [handle.describe() for _ in range(200)]
                async with asyncio.timeout(60):
                    raised = await asyncio.gather(*enqueues, *reads, return_exceptions=True)
            finally:
                server.resume()
        assert {type(error) for error in raised} == {RedisUnreachable}

    asyncio.run(scenario())


@pytest.mark.integration
def test_a_blocked_event_loop_is_no_outage(redis_url: str, namespace: str) -> None:
    """The reply arrives in time, but the application keeps the loop busy beyond the deadline."""

    def block_the_loop() -> None:
        busy = Deadline(1.2)
        wait_until(lambda: busy.left_s < 0)

    async def scenario() -> None:
        async with coordq.connect_async(redis_url, namespace=namespace) as client:
            client.engine.redis_timeout_s = 1
            asyncio.get_running_loop().call_soon(block_the_loop)
            assert await client.engine.execute(0, "PING") == b"PONG"

    asyncio.run(scenario())


@pytest.mark.integration
def test_a_silent_node_leaves_time_to_ask_the_next(cluster: Cluster, namespace: str) -> None:
    """The first address of the URL accepts connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = cluster.url.replace("://", f"://127.0.0.1:{silent.getsockname()[1]},")
        coordq.connect(url, namespace=namespace, redis_timeout=6).close()


@pytest.mark.long
def test_a_call_leaves_a_silent_primary_within_its_deadline() -> None:
    """Its first attempt goes to the frozen server, and must not take all the time."""
    with SentinelGroup() as group, coordq.connect(group.url, redis_timeout=6) as client:
        group.master.pause()
        try:
            wait_until(lambda: group.current_master()[1] == group.replica.port, within=120)
            assert client.tasks.enqueue("mail").describe().state == "ready"
        finally:
            group.master.resume()


@pytest.mark.parametrize("seconds", ["soon", -1, float("nan"), True])
def test_a_redis_timeout_that_is_no_duration_is_refused(redis_url: str, seconds: float) -> None:
    """A setting that comes from the environment is easily left as a string."""
    with pytest.raises(InvalidOption, match="redis_timeout"):
        coordq.connect(redis_url, redis_timeout=seconds)
