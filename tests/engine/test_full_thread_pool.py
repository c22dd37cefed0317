"""The async engine connects without the event loop's default executor."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from coordq import connect_async

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("servers", ["redis_server", "sentinel_group", "cluster"])
async def test_a_client_connects_while_the_application_fills_the_pool(
    servers: str, namespace: str, request: pytest.FixtureRequest
) -> None:
    url = request.getfixturevalue(servers).url
    provider = redis.UsernamePasswordCredentialProvider("default", "any")
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    closed = threading.Event()
    blocker = loop.run_in_executor(None, closed.wait, 30)

    async with connect_async(url, namespace=namespace, credential_provider=provider) as client:
        await client.tasks.enqueue("greet")

    closed.set()
    assert await blocker
