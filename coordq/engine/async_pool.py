"""The connection pool for one event loop and one shard.

Calls are pipelined over one shared connection, and heartbeats over another. A blocking command
would hold up every later command on its connection, so blocking commands and calls that end with
WAIT borrow an exclusive connection.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from copy import copy
from typing import Any, Final, Literal, NamedTuple, Protocol

from coordq.base.clock import monotonic
from coordq.engine.async_timeout import helper_timeout
from coordq.engine.deadline import Deadline
from coordq.engine.protocol import AsyncServerConnection
from coordq.engine.redis_errors import ConnectionLost, TooManyClients
from coordq.engine.wire import REFUSAL_PAUSE_S, Endpoint

Purpose = Literal["calls", "heartbeats"]
HEARTBEATS: Final = frozenset(
    {
        "agents/heartbeat",
        "bus/extend_consumer",
        "bus/extend_visibility",
        "bus/renew_listeners",
        "claims/renew",
        "run_cache/renew",
        "spawner/register",
        "supervisor/register_candidate",
        "tasks/heartbeat",
    }
)
"""The scripts that renew leases, and so must not wait behind other calls."""
CALLS_MAX: Final = 64
"""The maximum number of calls in flight on the shared connection. Further calls wait."""
DURABLE_CALLS_MAX: Final = 16
"""How many calls may wait for replicas at once, each on a connection of its own."""
IDLE_MAX_S: Final = 30.0
"""How long a connection may stay idle before the next call closes it."""


class PipelinedConnection(AsyncServerConnection, Protocol):
    """A connection that several callers may use at once."""

    is_closed: bool
    """Whether `close` was called.

    A disconnect by the server does not set this, and is noticed only on the next request.
    """

    @property
    def is_stuck(self) -> bool:
        """Whether the connection appears to hang.

        This is True if a caller has stopped waiting for its reply, and no reply has arrived for
        `STUCK_AFTER_S`.
        """

    async def request(self, requests: list[bytes]) -> list[Any]:
        """Sends requests in one packet. Returns the replies, including errors as exceptions."""


Connect = Callable[[], Awaitable[PipelinedConnection]]


class _IdleConnection(NamedTuple):
    connection: PipelinedConnection
    expires_at: float


class ShardPool:
    """Opens connections on demand, and shares existing ones while Redis is at `maxclients`."""

    def __init__(self, *, is_closed: bool, fallback: ShardPool | None) -> None:
        self.is_closed = is_closed
        self._fallback = fallback
        self.endpoint: Endpoint | None = None
        """The last known address of the shard's Redis server."""
        self.free_calls = asyncio.Semaphore(CALLS_MAX)
        self.free_durable_calls = asyncio.Semaphore(DURABLE_CALLS_MAX)
        self._shared: dict[Purpose, PipelinedConnection] = {}
        self._idle: deque[_IdleConnection] = deque()
        self._opening: dict[Purpose, asyncio.Future[ConnectionLost | None]] = {}
        self._refused_until = -math.inf

    @property
    def is_starved(self) -> bool:
        """Whether Redis rejects new connections and no shared connection is open."""
        return self._is_refused() and self.any_shared() is None

    def _is_refused(self) -> bool:
        return monotonic() < self._refused_until

    def any_shared(self) -> PipelinedConnection | None:
        """Returns any open shared connection from this pool or its fallback pool, or None."""
        for connection in self._shared.values():
            if not connection.is_closed:
                return connection
        return self._fallback.any_shared() if self._fallback else None

    async def borrow(self, connect: Connect) -> PipelinedConnection | None:
        """Returns an exclusive connection, or None if Redis accepts no more connections."""
        if self.is_starved or (self._is_refused() and not self._idle):
            return None
        try:
            return await self._take(connect)
        except TooManyClients:
            return None

    async def give_back(self, connection: PipelinedConnection) -> None:
        """Returns a borrowed connection to the pool. It must have no pending requests."""
        if self.is_closed:
            await connection.close()
        else:
            self._idle.append(_IdleConnection(connection, monotonic() + IDLE_MAX_S))

    async def share(
        self, purpose: Purpose, connect: Connect, deadline: Deadline
    ) -> PipelinedConnection:
        """Returns the connection shared by all calls with this `purpose`, opening it if needed.

        Raises ConnectionLost if connecting fails.
        """
        while True:
            connection = self._shared.get(purpose)
            if connection is not None and not connection.is_closed:
                while self._idle and self._idle[0].expires_at <= monotonic():
                    await self._idle.popleft().connection.close()
                return connection
            if self._is_refused() and (other := self.any_shared()):
                return other
            try:
                if purpose not in self._opening:
                    return await self._open_shared(purpose, connect)
                await self._wait_for_opening(purpose, deadline)
            except TooManyClients:
                if self.any_shared() is None:
                    raise

    async def _open_shared(self, purpose: Purpose, connect: Connect) -> PipelinedConnection:
        opening = self._opening[purpose] = asyncio.get_running_loop().create_future()
        failure = None
        try:
            connection = self._shared[purpose] = await self._take(connect)
        except ConnectionLost as error:
            failure = copy(error)
            raise
        finally:
            del self._opening[purpose]
            opening.set_result(failure)
        if self.is_closed:  # The pool was closed while we were connecting.
            await connection.close()
        return connection

    async def _wait_for_opening(self, purpose: Purpose, deadline: Deadline) -> None:
        """Waits for another caller's connection attempt, and raises its error if it fails."""
        try:
            with helper_timeout(deadline):
                failure = await asyncio.shield(self._opening[purpose])
        except TimeoutError:
            raise ConnectionLost("an earlier call is still connecting") from None
        if failure is not None:
            raise copy(failure)

    async def _take(self, connect: Connect) -> PipelinedConnection:
        if self._idle:
            return self._idle.pop().connection
        try:
            return await connect()
        except TooManyClients:
            self._refused_until = monotonic() + REFUSAL_PAUSE_S
            raise

    async def clear(self) -> None:
        """Drops all connections, so that later calls reconnect. Calls in flight still complete."""
        connections = [idle.connection for idle in self._idle]
        connections += self._shared.values()
        self._idle.clear()
        self._shared.clear()
        for connection in connections:
            await connection.close()


class ShardPools(dict[int, ShardPool]):
    """The pools of one event loop, by shard."""

    def __init__(self, fallback: ShardPools | None = None) -> None:
        super().__init__()
        self._fallback = fallback
        self._is_closed = False

    def __missing__(self, shard: int) -> ShardPool:
        fallback = None if self._fallback is None else self._fallback[shard]
        pool = self[shard] = ShardPool(is_closed=self._is_closed, fallback=fallback)
        return pool

    async def close(self) -> None:
        """Closes all connections, each when its calls have ended."""
        self._is_closed = True
        for pool in list(self.values()):
            pool.is_closed = True
            await pool.clear()
