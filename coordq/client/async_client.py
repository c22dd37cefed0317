"""connect_async(): the client for code with an event loop."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from coordq.client.async_api.client import AsyncClient
from coordq.client.consensus.configured_url import configured_url
from coordq.engine.async_engine import open_async_engine

__all__ = ["AsyncClient", "connect_async"]


class PendingConnection:
    """What `connect_async` returns: await it, or use it with `async with`."""

    def __init__(
        self,
        url: str | None,
        namespace: str | None,
        redis_timeout: float | None,
        consensus: str | None,
        gossip: str | None,
    ) -> None:
        self._url, self._namespace, self._redis_timeout = url, namespace, redis_timeout
        self._consensus, self._gossip = consensus, gossip
        self._client: AsyncClient | None = None

    async def _open(self) -> AsyncClient:
        return AsyncClient(
            await open_async_engine(
                self._url, namespace=self._namespace, redis_timeout_s=self._redis_timeout
            ),
            consensus=self._consensus,
            gossip=self._gossip,
        )

    def __await__(self) -> Generator[Any, None, AsyncClient]:
        return self._open().__await__()

    async def __aenter__(self) -> AsyncClient:
        self._client = await self._open()
        return self._client

    async def __aexit__(self, *_: object) -> None:
        if self._client is not None:
            await self._client.close()


def connect_async(
    url: str | None = None,
    *,
    namespace: str | None = None,
    redis_timeout: float | None = 10.0,
    consensus: str | None = None,
    gossip: str | None = None,
) -> PendingConnection:
    """Connects from an event loop. Await the result, or use it with `async with`.

    Arguments and errors are those of `coordq.connect`.
    """
    return PendingConnection(url, namespace, redis_timeout, configured_url(consensus), gossip)
