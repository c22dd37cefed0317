"""Lazily creates the async and sync clients behind `ctx.client`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import coordq
from coordq.base import features
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.redis_url import RedisURL
from coordq.work.worker.child.backend.redis_waits import (
    REDIS_TIMEOUT_S,
    RedisWaits,
    WaitingAsyncEngine,
)

if TYPE_CHECKING:
    # A field of type `coordq.Client` would make `dataclass` import it, from Python 3.15 on.
    from coordq import AsyncClient, Client

_NAME: Final = "coordq:handler"


@dataclass(eq=False, repr=False)
class ContextClients:
    """Creates clients for the worker's namespace, with the address and shards of its engine.

    Args:
        waits: If given, calls wait for Redis without a timeout; see `redis_waits.py`.
        fallback: The worker's engine, used if Redis rejects the async client's connection.
    """

    address: RedisURL
    shards: int
    consensus: str | None = None
    waits: RedisWaits | None = None
    fallback: AsyncEngine | None = None
    _async: AsyncClient | None = field(default=None, init=False)
    _sync: Client | None = field(default=None, init=False)

    def get(self, asynchronous: bool, /) -> Any:  # noqa: FBT001 - as ClientProvider calls it
        """Returns the client for async handlers, or the one for sync handlers."""
        client = self._async if asynchronous else self._sync
        if client:
            return client
        # Block forks while the client is created. Creating it imports modules, and forking during
        # an import is unsafe.
        with features.loading:
            return self._get_async() if asynchronous else self._get_sync()

    def _get_async(self) -> coordq.AsyncClient:
        if self._async is None:
            engine = (
                WaitingAsyncEngine(self.address, self.waits, name=_NAME)
                if self.waits
                else AsyncEngine(self.address, redis_timeout_s=REDIS_TIMEOUT_S, name=_NAME)
            )
            engine.shards = self.shards  # The worker verified the shard count when it connected.
            if self.fallback is not None:
                engine.fall_back_on(self.fallback)
            self._async = coordq.AsyncClient(engine, consensus=self.consensus)
        return self._async

    def _get_sync(self) -> coordq.Client:
        if self._sync is None:
            from coordq.engine.sync_engine import Engine
            from coordq.work.worker.child.backend.waiting_engine import WaitingEngine

            engine = (
                WaitingEngine(self.address, self.waits, name=_NAME)
                if self.waits
                else Engine(self.address, redis_timeout_s=REDIS_TIMEOUT_S, name=_NAME)
            )
            engine.shards = self.shards
            self._sync = coordq.Client(engine, consensus=self.consensus)
        return self._sync

    def stop_waiting(self) -> None:
        """Gives later calls the usual timeout, so that an outage cannot hold up the exit."""
        self.waits = None
        for client in (self._async, self._sync):
            if client is not None:
                client.engine.redis_timeout_s = REDIS_TIMEOUT_S

    async def close(self) -> None:
        """Closes any clients that were created."""
        if self._async is not None:
            await self._async.close()
        if self._sync is not None:
            self._sync.close()
