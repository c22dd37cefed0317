"""The health port answers probes and scrapes, from before its process has reached Redis."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from coordq.engine.async_engine import open_async_engine
from coordq.errors import RedisUnreachable
from coordq.work.process import health_server
from coordq.work.process.health_server import CLIENTS_MAX, HealthServer


@asynccontextmanager
async def listening(host: str = "127.0.0.1", prefix: str = "") -> AsyncIterator[HealthServer]:
    server = HealthServer(prefix)
    await server.open(host, 0)
    try:
        yield server
    finally:
        await server.close()


async def ask(server: HealthServer, path: str, method: str = "GET") -> tuple[int, bytes]:
    """Returns the status and the body of the answer."""
    reader, writer = await asyncio.open_connection(*server.address.split(":"))
    writer.write(f"{method} {path} HTTP/1.0\r\n\r\n".encode())
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    return int(head.split()[1]), body


async def test_a_process_that_starts_is_healthy_but_not_ready() -> None:
    """It must neither be restarted nor get traffic. A proxy may keep or remove its prefix."""
    paths = ["/healthz", "/jobs/healthz", "/readyz", "/metrics"]
    async with listening(prefix="/jobs") as server:
        assert [(await ask(server, path))[0] for path in paths] == [200, 200, 503, 503]
        assert json.loads((await ask(server, "/metrics"))[1])["state"] == "starting"
        assert await ask(server, "/healthz", "HEAD") == (200, b"")


@pytest.mark.parametrize(("ready", "status"), [(True, 200), (False, 503), (None, 200)])
async def test_readiness_depends_on_redis_if_the_process_has_no_opinion(
    url: str, *, ready: bool | None, status: int
) -> None:
    """Liveness never does."""
    async with await open_async_engine(url) as engine, listening() as server:
        server.attach(lambda: {"healthy": False, "ready": ready}, engine, "worker")

        assert (await ask(server, "/readyz"))[0] == status
        liveness, facts = await ask(server, "/healthz")
        assert (liveness, json.loads(facts)["ready"]) == (503, ready)


@pytest.mark.parametrize(("role", "status"), [("worker", 404), ("supervisor", 200)])
async def test_a_worker_serves_its_pages_but_not_the_list_of_the_fleet(
    url: str, role: str, status: int
) -> None:
    """Bytes are sent as they are, and an unknown page is named as such."""

    async def page(_query: Any) -> bytes:
        return b"up 1\n"

    async with await open_async_engine(url) as engine, listening() as server:
        server.attach(dict, engine, role, {"/own": page})

        assert await ask(server, "/own") == (200, b"up 1\n")
        assert await ask(server, "/other") == (404, b'{"error": "Not Found"}\n')
        assert (await ask(server, "/targets"))[0] == status


async def test_probes_that_have_ended_do_not_cut_off_a_slow_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only open connections count against the limit."""
    monkeypatch.setattr(health_server._RequestHandler, "timeout", 600)
    async with listening() as server:
        reader, writer = await asyncio.open_connection(*server.address.split(":"))
        for _ in range(CLIENTS_MAX):
            await ask(server, "/healthz")
        writer.write(b"GET /healthz HTTP/1.0\r\n\r\n")
        answer = await reader.read()
        writer.close()

    assert b" 200 " in answer


async def test_a_port_on_all_interfaces_is_announced_by_the_name_of_the_host() -> None:
    """Prometheus cannot connect to 0.0.0.0."""
    async with listening("0.0.0.0") as server:
        assert server.address.startswith(f"{socket.gethostname()}:")


@pytest.mark.parametrize("has_port", [True, False])
async def test_a_start_waits_for_redis_only_if_probes_can_see_that(
    monkeypatch: pytest.MonkeyPatch, *, has_port: bool
) -> None:
    """Otherwise an exit is the only way to say that something is wrong."""
    monkeypatch.setattr(health_server, "RECONNECT_S", 0)
    errors = [RedisUnreachable("not yet")]

    async def connect() -> Any:
        if errors:
            raise errors.pop()

    if has_port:
        async with listening() as server:
            await server.connect(connect)
    else:
        with pytest.raises(RedisUnreachable):
            await HealthServer().connect(connect)
