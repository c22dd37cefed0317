"""Holds the connections, elections and log writers of `client.consensus` for one event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.coordination.consensus.election import Election, LeaderLease, LeaderObserver
from coordq.coordination.consensus.log.rows import LogRows
from coordq.coordination.consensus.log.writer import LogWriter
from coordq.coordination.consensus.model import ConsensusStoreProtocol
from coordq.coordination.consensus.open_store import open_store
from coordq.coordination.consensus.prefixed_store import RegisterScope, gather_all
from coordq.coordination.consensus.redis_store import RedisStore, announce_store
from coordq.engine.redis_url import RedisURL
from coordq.errors import ClientClosed, InvalidSetting

OWN_REDIS: Final = "redis"
"""Used instead of a URL when the store is the namespace's Redis."""
ANNOUNCE_WAIT_S: Final = 0.5
REMEMBERED_NAMES: Final = 4096
"""How many log writers and election observers are cached.

Evicting them is safe. A new log writer has to find the log's end again, and a new observer starts
timing the leader's lease again.
"""


class ScopeAddress(NamedTuple):
    """The store and key prefix under which a consensus group keeps its data."""

    url: str | None
    """The etcd URL or OWN_REDIS. None means that etcd is required but not configured."""
    prefix: str
    timeout_s: float

    def __repr__(self) -> str:
        return f"ScopeAddress({self.prefix!r})"  # the URL may hold a password


class StoreConnections:
    """Connects to consensus stores on demand.

    Closing it interrupts all calls and resigns from all elections.

    Args:
        announced_url: The etcd that replaces Redis as the store. The first write to it records
            that in Redis, so that a program without this address cannot elect a second leader.
    """

    def __init__(self, redis: RedisURL, announced_url: str | None = None) -> None:
        self._redis = redis
        self._announced_url = announced_url
        self._announcing: asyncio.Task[None] | None = None
        self._stores: dict[str, ConsensusStoreProtocol] = {}
        self._elections: dict[object, Election] = {}
        self._calls: set[asyncio.Future[object]] = set()
        self._tasks = BackgroundTasks()
        self._is_closed = False
        self.log = lru_cache(REMEMBERED_NAMES)(self._new_log)
        self.observer = lru_cache(REMEMBERED_NAMES)(self._new_observer)

    def scope(self, address: ScopeAddress) -> RegisterScope:
        """Returns a view of the store and key prefix that `address` names.

        Raises InvalidSetting (no-consensus-store), InvalidInput (invalid-url).
        """
        if address.url is None:
            raise InvalidSetting(
                "This needs etcd. Set COORDQ_CONSENSUS or connect(consensus=...) to its address; "
                "`coordq consensus dev` starts one on this machine.",
                code="no-consensus-store",
            )
        if address.url not in self._stores:
            is_redis = address.url == OWN_REDIS
            opened = RedisStore(self._redis) if is_redis else open_store(address.url)
            self._stores[address.url] = opened
        store = self._stores[address.url]
        before_write = self._announce_once if address.url == self._announced_url else None
        return RegisterScope(store, address.prefix, address.timeout_s, before_write)

    async def _announce_once(self) -> None:
        if self._announced_url and self._announcing is None:
            self._announcing = self._tasks.start(announce_store(self._redis, self._announced_url))
            # etcd must stay usable while Redis is away, so the task may outlast this wait.
            await asyncio.wait([self._announcing], timeout=ANNOUNCE_WAIT_S)

    def _new_log(self, address: ScopeAddress, name: str) -> LogWriter:
        return LogWriter(LogRows(self.scope(address), name), self._tasks)

    def _new_observer(self, _address: ScopeAddress, name: str) -> LeaderObserver:
        return LeaderObserver(name)

    async def run[T](self, work: Callable[[StoreConnections], Awaitable[T]]) -> T:
        """Runs one API call. Raises ClientClosed if the client closes before the call finishes."""
        if self._is_closed:
            raise ClientClosed("The client is closed. Connect again.")
        call: asyncio.Future[Any] = BackgroundTasks.start_awaited(work(self))
        self._calls.add(call)
        try:
            result: T = await call
        except asyncio.CancelledError:
            caller = asyncio.current_task()
            if caller is None or caller.cancelling():
                raise
            raise ClientClosed(
                "The client was closed during the call. A write may have taken effect."
            ) from None
        finally:
            self._calls.discard(call)
        return result

    async def campaign(
        self, token: object, election: Election, epoch_floor: int, timeout_s: float | None
    ) -> LeaderLease:
        """Waits until elected, and returns the leader's lease.

        `token` is any object that identifies this attempt. Pass the same token to `resign`, which
        works even if this call was interrupted.
        """
        self._elections[token] = election
        return await election.campaign(epoch_floor=epoch_floor, timeout_s=timeout_s)

    async def resign(self, token: object) -> None:
        """Withdraws from the election that `campaign` entered with this `token`, if any."""
        if election := self._elections.get(token):
            try:
                await election.resign()
            finally:
                # Forget the election, except during shutdown, when `close` still has to resign from
                # it.
                if not self._is_closed:
                    self._elections.pop(token, None)

    async def close(self) -> None:
        """Interrupts calls, resigns from all elections, and disconnects."""
        self._is_closed = True
        await cancel_and_wait(*self._calls)
        await self._tasks.close()
        await gather_all(election.resign() for election in self._elections.values())
        await gather_all(store.close() for store in self._stores.values())
