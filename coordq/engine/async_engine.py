"""The async engine: runs calls on the server that holds their shard, from any event loop.

Concurrent calls share connections; see `async_pool.py`. A loop that repeatedly sends blocking
commands keeps a dedicated connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Self

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks, call_in_own_thread, cancel_and_wait
from coordq.engine import connect_errors, fake
from coordq.engine.async_pool import HEARTBEATS, PipelinedConnection, Purpose, ShardPool, ShardPools
from coordq.engine.async_socket import AsyncSocketConnection
from coordq.engine.async_timeout import AnswerTimeout, helper_timeout
from coordq.engine.call import Argument, Call, blocking
from coordq.engine.deadline import NO_DEADLINE, Deadline
from coordq.engine.durability_wait import Confirmation
from coordq.engine.engine_base import is_pod_without_url
from coordq.engine.loop_local import LoopLocal
from coordq.engine.protocol import AsyncAbstractEngine, AsyncServerConnection, AsyncShardConnection
from coordq.engine.reconnect import raise_unreachable
from coordq.engine.redis_errors import (
    CONNECTION_ERRORS,
    REPLACED,
    CannotBlock,
    ConnectionLost,
    closed,
    translate,
)
from coordq.engine.redis_url import RedisURL, parse
from coordq.engine.server_discovery import (
    SentinelLocator,
    ServerLocator,
    StaticLocator,
    make_locator,
)
from coordq.engine.wire import Endpoint, Greeting, connection_options, pack
from coordq.errors import FlowNotFound, TaskNotFound

WINDOW = 4
"""The maximum number of calls that one `run_many` has in flight."""


class AsyncEngine(AsyncAbstractEngine):
    """Runs calls in one Redis namespace, from any event loop. Created by `open_async_engine`."""

    def __init__(self, address: RedisURL, *, redis_timeout_s: float | None, name: str) -> None:
        super().__init__(address, redis_timeout_s=redis_timeout_s, name=name)
        self._locator: ServerLocator | None = None
        self._pools = LoopLocal(ShardPools)
        self.outages: dict[int, ConnectionLost] = {}
        """The shards whose last call has failed, and why."""

    async def run[T](self, call: Call[T], deadline: Deadline | None = None) -> T:
        """Runs one call, first waiting until the pool has capacity for it."""
        try:
            return await self._in_turn(
                call.shard, call.script, deadline, lambda pooled, until: pooled.run(call, until)
            )
        except (TaskNotFound, FlowNotFound) as error:
            missing = error
        raise await self.explain_missing(call.shard, missing)

    async def _in_turn[T](
        self,
        shard: int,
        operation: str,
        deadline: Deadline | None,
        send: Callable[[SharedConnection, Deadline], Awaitable[T]],
    ) -> T:
        """Calls `send` as soon as the pool has room for another call. A heartbeat never waits."""
        deadline = deadline or self.new_deadline()
        pool = self._pools.get()[shard]
        is_durable = self.durability.will_wait(operation, shard)
        if operation in HEARTBEATS and not is_durable:
            return await send(SharedConnection(self, shard, pool, "heartbeats"), deadline)
        free_calls = pool.free_durable_calls if is_durable else pool.free_calls
        must_wait = free_calls.locked()
        pooled = SharedConnection(self, shard, pool)
        # Wait for room in the pool. No timeout is needed here: the calls ahead in the queue have
        # earlier deadlines, so they finish or time out before this call's deadline.
        await pooled.take_turn(free_calls)
        try:
            if must_wait:
                outage = self.outages.get(shard)
                is_stalled = is_durable and self.durability.needs_replica_check(shard)
                if outage is None and not is_stalled:
                    # Redis is healthy, so restart the timeout. Time spent queueing for the pool
                    # must not fail the call.
                    deadline = self.new_deadline()
                elif outage is not None and deadline.left_s <= 0:
                    raise_unreachable(outage, self.address.shown, self.redis_timeout_s)
            return await send(pooled, deadline)
        finally:
            pooled.end_turn()

    async def _run_pooled[T](self, call: Call[T], deadline: Deadline | None) -> T:
        return await self.shared(call.shard).run(call, deadline)

    async def run_many[T](self, calls: Iterable[Call[T]]) -> list[T]:
        """Runs calls on any shards, WINDOW at a time, and returns their results in order."""
        results: dict[int, T] = {}
        # All coroutines below share this iterator, so each call runs once.
        remaining = enumerate(calls)

        async def run_next() -> None:
            for index, call in remaining:
                results[index] = await self.run(call)

        runners = [BackgroundTasks.start_awaited(run_next()) for _ in range(WINDOW)]
        try:
            await asyncio.gather(*runners)
        finally:
            await cancel_and_wait(*runners)
        return [results[index] for index in sorted(results)]

    async def execute(self, shard: int, *command: Argument, timeout_s: float = 0.0) -> Any:
        """Runs a plain command on a connection of the pool."""
        if timeout_s:
            return await self.shared(shard).execute(*command, timeout_s=timeout_s)
        name = str(command[0])
        return await self._in_turn(
            shard, name, None, lambda pooled, until: pooled.execute(*command, deadline=until)
        )

    def shared(self, shard: int) -> SharedConnection:
        """Returns a pooled connection for one caller, which bypasses the concurrency limit."""
        return SharedConnection(self, shard, self._pools.get()[shard])

    async def dedicated(self, shard: int) -> DedicatedConnection:
        """Returns an exclusive connection to the server of `shard`. Close it after use."""
        return DedicatedConnection(self, shard, self._pools.get()[shard])

    def fall_back_on(self, other: AsyncEngine) -> None:
        """Lets this engine use `other`'s connections while Redis is at `maxclients`.

        Call it before this engine's first request.
        """
        self._pools = LoopLocal(lambda: ShardPools(fallback=other._pools.get()))

    async def _open_first(self, greeting: Greeting) -> None:
        await self.shared(0).open_with(partial(self.connect, 0, greeting=greeting))

    @property
    def can_share(self) -> bool:
        """Whether calls may share a connection. Fakeredis connections cannot pipeline."""
        return not self._closed and self.address.kind != "fake"

    async def connect(
        self, shard: int, deadline: Deadline = NO_DEADLINE, greeting: Greeting | None = None
    ) -> PipelinedConnection:
        """Returns a new connection to the server of `shard`.

        Raises:
            ConnectionLost: If connecting failed, but may be tried again.
            RedisUnreachable: If the engine is closed, or its embedded server does not start.
        """
        try:
            connection = await self._connect(shard, deadline, greeting or Greeting())
        except BaseException as error:
            self._note_failed_connect(shard, error)
            raise
        self._outdated.discard(shard)
        return connection

    async def _connect(
        self, shard: int, deadline: Deadline, greeting: Greeting
    ) -> PipelinedConnection:
        if self._closed:
            raise closed(self.address.shown)
        if self.address.kind == "fake":
            return fake.AsyncFakeServerConnection(self.address.path)
        try:
            if self._locator is None:
                began = clock.monotonic()
                self._locator = await call_in_own_thread(make_locator, self.address, deadline)
                # Extend the deadline by the time taken above, which may include starting an
                # embedded Redis server.
                deadline.postpone(clock.monotonic() - began)
            with helper_timeout(deadline):
                endpoint = await self._locate(self._locator, shard, deadline)
                options = await self._options(endpoint)
        except CONNECTION_ERRORS as error:
            raise translate(error, "connect", self.address) from error
        try:
            with AnswerTimeout(deadline.limit_attempt(self.reply_timeout_s), deadline):
                return await AsyncSocketConnection(endpoint, options).open(greeting)
        except CONNECTION_ERRORS as error:
            raise await self._explain(error, endpoint, deadline) from error

    async def _locate(self, locator: ServerLocator, shard: int, deadline: Deadline) -> Endpoint:
        """Returns a shard's server. If the server has changed, closes the pooled connections."""
        if isinstance(locator, StaticLocator):
            endpoint = locator.locate(shard)
        else:
            endpoint = await call_in_own_thread(
                locator.locate, shard, refresh=shard in self._outdated, deadline=deadline
            )
        pool = self._pools.get()[shard]
        if pool.endpoint != endpoint:
            pool.endpoint = endpoint
            await pool.clear()  # Drop the connections to the old server, which may hang.
        return endpoint

    async def _explain(self, error: Exception, endpoint: Endpoint, deadline: Deadline) -> Exception:
        """Returns the error for a failed connection, with a diagnosis if time allows."""
        try:
            with helper_timeout(deadline):
                return await call_in_own_thread(
                    connect_errors.explain, error, endpoint, self.address, deadline
                )
        except TimeoutError:
            return translate(error, "connect", self.address)

    async def _options(self, endpoint: Endpoint) -> dict[str, Any]:
        """Returns the options of a new connection, with the credentials that are valid now."""
        options = dict(endpoint.options)
        if provider := options.pop("credential_provider", None):
            login = await call_in_own_thread(provider.get_credentials)
            # The login is (password,) or (username, password).
            options |= zip(("password", "username"), reversed(login), strict=False)
        with_login = Endpoint(endpoint.kind, options)
        return connection_options(with_login, name=self._name, reply_timeout_s=self.reply_timeout_s)

    async def check_not_replaced(
        self, connection: AsyncServerConnection, deadline: Deadline
    ) -> None:
        """Raises ConnectionError if Sentinel has failed over from this connection's server."""
        locator = self._locator
        if not isinstance(locator, SentinelLocator):
            return
        if not isinstance(connection, AsyncSocketConnection):
            return
        if locator.must_ask:
            with helper_timeout(deadline):
                replaced = await call_in_own_thread(locator.replaced, connection.endpoint, deadline)
        else:
            replaced = locator.replaced(connection.endpoint, deadline)
        if replaced:
            raise ConnectionError(REPLACED)

    async def is_named_by_sentinels(
        self, connection: AsyncServerConnection, deadline: Deadline
    ) -> bool:
        """Returns whether a majority of the Sentinels names the connection's server as master."""
        assert self._sentinel_vote is not None
        assert isinstance(connection, AsyncSocketConnection)
        return await call_in_own_thread(self._sentinel_vote.names, connection.endpoint, deadline)

    async def close(self) -> None:
        """Closes all connections. Closing twice is fine."""
        if self._closed:
            return
        self._closed = True
        await self._pools.close()
        if self._locator is not None:
            await call_in_own_thread(self._locator.close)
        if self._sentinel_vote is not None:
            await call_in_own_thread(self._sentinel_vote.close)


class SharedConnection(AsyncShardConnection[AsyncEngine, PipelinedConnection]):
    """One caller's access to a pool. Blocking requests borrow an exclusive connection."""

    __slots__ = ("_is_sharing", "_pool", "_purpose", "_turn")

    def __init__(
        self, engine: AsyncEngine, shard: int, pool: ShardPool, purpose: Purpose = "calls"
    ) -> None:
        super().__init__(engine, shard)
        self._pool = pool
        self._purpose = purpose
        self._is_sharing = False
        """Whether the current request's connection is shared with other callers."""
        self._turn: asyncio.Semaphore | None = None

    async def take_turn(self, free_calls: asyncio.Semaphore) -> None:
        """Waits until the pool has room for this call."""
        await free_calls.acquire()
        self._turn = free_calls

    def end_turn(self) -> None:
        """Releases this call's place in the pool, so that a waiting call can start."""
        if self._turn is not None:
            self._turn.release()
            self._turn = None

    async def _wait_for_room(self) -> None:
        """Waits before retrying a write that failed because Redis is out of memory.

        The call gives up its place in the pool while it waits, so that other calls can run and free
        memory.
        """
        free_calls = self._turn
        self.end_turn()
        await super()._wait_for_room()
        if free_calls is not None:
            await self.take_turn(free_calls)

    async def _take_durable_turn(self) -> None:
        """Moves a call that has turned out to wait for replicas out of the way of other calls."""
        if self._turn is self._pool.free_calls:
            self.end_turn()
            await self.take_turn(self._pool.free_durable_calls)

    async def _wait_for_replicas(
        self, confirmation: Confirmation, connection: PipelinedConnection
    ) -> None:
        """Waits on an exclusive connection if possible, since WAIT would block a shared one."""
        await self._take_durable_turn()
        own = await self._pool.borrow(self._open) if self._is_sharing else None
        if own is None:
            await super()._wait_for_replicas(confirmation, connection)
            return
        try:
            await super()._wait_for_replicas(confirmation, own)
        except BaseException:
            await own.close()
            raise
        await self._pool.give_back(own)

    def _needs_own_connection(self, operation: str) -> bool:
        can_share = self._engine.can_share and not self._pool.is_closed
        return not can_share or self._engine.durability.will_wait(operation, self.shard)

    async def _open(self) -> PipelinedConnection:
        return await self._engine.connect(self.shard, self._deadline)

    async def _connect(self, operation: str, block_s: float, /) -> PipelinedConnection:
        if block_s or self._needs_own_connection(operation):
            if self._engine.durability.will_wait(operation, self.shard):
                await self._take_durable_turn()
            if own := await self._pool.borrow(self._open):
                self._is_sharing = False
                return own
            if block_s:
                raise CannotBlock
        self._is_sharing = True
        while True:
            shared = await self._pool.share(self._purpose, self._open, self._deadline)
            if not shared.is_stuck:
                return shared
            self._engine.mark_outdated(self.shard)
            self._engine.rights_checked.clear()  # The new server may have other ACLs.
            await shared.close()

    def _request(
        self, connection: PipelinedConnection, requests: list[bytes]
    ) -> Awaitable[list[Any]]:
        return connection.request(requests)

    def _request_errors(self) -> tuple[type[Exception], ...]:
        return CONNECTION_ERRORS

    async def _keep(self, connection: PipelinedConnection) -> None:
        if not self._is_sharing:
            await self._pool.give_back(connection)

    async def _discard(self, connection: PipelinedConnection, error: BaseException) -> None:
        is_cancelled = not isinstance(error, Exception)
        if is_cancelled and self._is_sharing and not connection.is_stuck:
            return  # Keep the shared connection, which will discard the cancelled call's reply.
        if not isinstance(error, ConnectionLost) or error.moved:
            self._engine.mark_outdated(self.shard)
        # Clear the pool, because its other connections are probably broken too. Only the first
        # caller to notice does so. A second clearing would close the new, working connections.
        if isinstance(error, ConnectionLost) and not connection.is_closed:
            await self._pool.clear()
        await connection.close()

    def _time_limit(self, _: AsyncServerConnection, wait_s: float, block_s: float) -> AnswerTimeout:
        return AnswerTimeout(wait_s, self._deadline, block_s)

    async def _repeat_if_lost[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Runs `attempt`, and retries if the connection is lost.

        Until a retry succeeds, the error is kept in `engine.outages`, where queued calls can see
        it.
        """
        engine = self._engine
        try:
            reply = await attempt()
        except ConnectionLost as error:
            # Store a copy, since the original's traceback would keep the call's arguments alive.
            engine.outages[self.shard] = ConnectionLost(str(error), refusal=error.refusal)
            reply = await self._repeat_until_connected(attempt, error)
        engine.outages.pop(self.shard, None)
        return reply

    async def attempt(self, *commands: tuple[Argument, ...]) -> list[Any] | None:
        """Pipelines plain commands without retrying, and returns their raw replies.

        Returns None if any command failed or got no reply, although the commands may have taken
        effect. This never waits for replicas, so use it only for heartbeats, wake-ups and
        housekeeping.
        """
        self._deadline = self._engine.new_deadline()
        try:
            connection = self.connection or await self._connect("", 0.0)
        except ConnectionLost:
            return None
        self.connection = None
        try:
            requests = [pack(command) for command in commands]
            wait_s = self._deadline.limit(self._engine.reply_timeout_s)
            replies = await self._exchange(connection, requests, wait_s)
            await self._engine.check_not_replaced(connection, self._deadline)
        except CONNECTION_ERRORS as error:
            await self._discard(connection, error)
            return None
        except BaseException as error:
            await self._discard(connection, error)
            raise
        await self._keep(connection)
        has_failed = any(isinstance(reply, Exception) for reply in replies)
        return None if has_failed else replies


class DedicatedConnection(SharedConnection):
    """A connection that its owner keeps between calls.

    If Redis has reached `maxclients`, a shared connection is used instead.
    """

    __slots__ = ()

    def _needs_own_connection(self, operation: str) -> bool:
        return True

    async def _keep(self, connection: PipelinedConnection) -> None:
        if self._is_sharing or self._pool.is_starved:
            await super()._keep(connection)
        else:
            self.connection = connection

    async def block(self, *command: Argument, timeout_s: float) -> Any:
        """Runs a blocking command with `timeout_s` as its last argument; None when it timed out."""
        return await self.execute(*command, blocking(timeout_s), timeout_s=timeout_s)

    async def close(self) -> None:
        """Closes the connection."""
        connection, self.connection = self.connection, None
        if connection is not None:
            await connection.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def open_async_engine(
    url: str | None = None,
    *,
    namespace: str | None = None,
    redis_timeout_s: float | None = 10.0,
    name: str = "coordq",
    **objects: object,
) -> AsyncEngine:
    """Opens a namespace from an event loop; arguments and errors as in `open_engine`."""
    address = parse(url, namespace=namespace, **objects)
    engine = AsyncEngine(address, redis_timeout_s=redis_timeout_s, name=name)
    engine.needs_worker = is_pod_without_url(url)
    return await engine.start()
