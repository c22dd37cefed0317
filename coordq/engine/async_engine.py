"""The async engine: runs calls on the server that holds their shard, from any event loop.

Besides the pool for single calls there are dedicated connections, for blocking commands and for
calls that must stay in order.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Protocol, Self, TypeVar

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.engine import acl, connect_errors, fake, schema
from coordq.engine.async_socket import AsyncSocketConnection, is_plain
from coordq.engine.async_timeout import AnswerTimeout
from coordq.engine.call import Argument, Call, blocking, next_page, trim_history
from coordq.engine.deadline import NO_DEADLINE, Deadline
from coordq.engine.durability import ROUND_S, Confirmation, skip_replica_wait
from coordq.engine.engine_base import EngineBase
from coordq.engine.loop_local import LoopLocal
from coordq.engine.reconnect import (
    check_may_repeat,
    note_sent,
    raise_unreachable,
    retry_until_connected_async,
)
from coordq.engine.redis_errors import (
    REPLACED,
    ConnectionLost,
    NoScriptError,
    closed,
    connection_errors,
    ignore_refused_command,
    reply_errors,
    translate,
)
from coordq.engine.redis_url import RedisURL, parse
from coordq.engine.server_discovery import (
    Endpoint,
    SentinelLocator,
    ServerLocator,
    StaticLocator,
    make_locator,
)
from coordq.engine.wire import (
    REPLY_TIMEOUT_S,
    connection_options,
    pack,
    read_reply,
)
from coordq.errors import (
    CoordqError,
    FlowNotFound,
    NotFound,
    NotReplicated,
    RedisAccessDenied,
    RedisFull,
    SchemaMismatch,
    TaskNotFound,
)

T = TypeVar("T")
WINDOW = 4
"""How many calls of run_many run at once."""
CALLS_MAX = 64
"""How many calls may run at once, each on a connection of its own; the others wait."""
THREAD_GRACE_S = 0.3
"""How long after the deadline a call still waits for a thread. The thread watches the deadline too,
and knows better what went wrong, but it may be stuck, or not have started."""


def _thread_timeout(deadline: Deadline) -> AnswerTimeout:
    """Returns the timeout for a part of a call that runs in a thread."""
    return AnswerTimeout(deadline.limit(math.inf) + THREAD_GRACE_S, deadline)


class AsyncServerConnection(Protocol):
    """One connection: it sends encoded requests, and receives replies in order.

    It waits without a limit, so use it within an `AnswerTimeout`.
    """

    async def send(self, packed: bytes) -> None:
        """Sends an encoded request."""

    async def receive(self) -> Any:
        """Receives the reply to the oldest open request."""

    async def close(self) -> None:
        """Closes the connection."""


class AsyncRedisPyConnection:
    """An AsyncServerConnection over redis-py's connections, for TLS and the options of a URL."""

    __slots__ = ("_connection", "_name", "endpoint")

    def __init__(self, endpoint: Endpoint, options: dict[str, Any]) -> None:
        from redis.asyncio import Connection, SSLConnection, UnixDomainSocketConnection

        from coordq.engine import tls

        kinds: dict[str, type[Any]] = {
            "tcp": Connection,
            "ssl": SSLConnection,
            "unix": UnixDomainSocketConnection,
        }
        self.endpoint = endpoint
        # The engine has timeouts: redis-py's own use asyncio.wait_for, which costs a task for each
        # request, and on Python 3.11 swallows a cancel that comes when the request has just been
        # sent.
        options = options | {"socket_timeout": None}
        self._name = options.pop("client_name")
        self._connection = kinds[endpoint.kind](**tls.without_tls_options(options))
        for name in ("driver_info", "lib_name", "lib_version"):  # as in RedisPyConnection
            setattr(self._connection, name, None)
        if endpoint.kind == "ssl":
            self._connection.ssl_context.context = tls.make_context(options)

    async def open(self) -> AsyncRedisPyConnection:
        """Connects and authenticates."""
        from ssl import SSLError

        try:
            await self._connection.connect()
            await self.send(pack(("CLIENT", "SETNAME", self._name)))
            with ignore_refused_command():  # a connection can do without a name
                await self.receive()
        except BaseException as error:
            await self.close()
            if isinstance(error.__context__, SSLError):
                raise error.__context__ from None  # redis-py 5 leaves the reason out of its error
            raise
        return self

    async def send(self, packed: bytes) -> None:
        """Sends an encoded request."""
        await self._connection.send_packed_command(packed, check_health=False)

    async def receive(self) -> Any:
        """Receives the reply to the oldest open request."""
        return await self._connection.read_response()

    async def close(self) -> None:
        """Closes the connection."""
        writer = getattr(self._connection, "_writer", None)
        transport = writer.transport if writer and not writer.is_closing() else None
        await self._connection.disconnect(nowait=True)
        if transport:
            # TLS would keep the socket until the server answers, and the loop may end before.
            transport.abort()


class _ConnectionPool:
    """The idle connections of one event loop, by shard."""

    def __init__(self) -> None:
        self.idle: dict[int, deque[AsyncServerConnection]] = {}
        self.endpoints: dict[int, Endpoint] = {}
        """The last known endpoint of each shard."""
        self.free_calls = asyncio.Semaphore(CALLS_MAX)
        self.closed = False

    async def close(self) -> None:
        self.closed = True
        for idle in list(self.idle.values()):
            while idle:
                await idle.pop().close()


class AsyncEngine(EngineBase):
    """A namespace on a Redis server, for any event loop. Made by `open_async_engine`."""

    def __init__(self, address: RedisURL, *, redis_timeout_s: float | None, name: str) -> None:
        super().__init__(address, redis_timeout_s=redis_timeout_s, name=name)
        self._locator: ServerLocator | None = None
        self._pools = LoopLocal(_ConnectionPool)
        self.outages: dict[int, ConnectionLost] = {}
        """The shards whose last call has failed, and why."""

    async def run(self, call: Call[T], deadline: Deadline | None = None) -> T:
        """Runs one call, and repeats it if the connection is lost.

        Args:
            deadline: The deadline of a call that has already begun. Defaults to a new one.

        Raises:
            RedisUnreachable: If Redis has not answered by the deadline.
            RedisFull: If Redis has no memory left.
            ReadOnly: If the fleet or the server takes no writes.
            UnrecognizedData: If a key holds something that coordq did not write.
            CoordqError: If the script fails (`script-error`).
        """
        deadline = deadline or self.new_deadline()
        free_calls = self._pools.get().free_calls
        must_wait = free_calls.locked()
        if must_wait and self.durability.may_overtake(call.script):
            return await self._run_pooled(call, deadline)
        # This wait needs no timeout, since the calls ahead have earlier deadlines.
        async with free_calls:
            if must_wait:
                outage = self.outages.get(call.shard)
                if outage is None and not self.durability.needs_replica_check(call.shard):
                    deadline = self.new_deadline()  # a burst must not fail while Redis answers
                elif outage is not None and deadline.left_s <= 0:
                    raise_unreachable(outage, self.address.shown, self.redis_timeout_s)
            try:
                return await self._run_pooled(call, deadline)
            except (TaskNotFound, FlowNotFound) as error:
                missing = error  # explaining it takes a free call, so this one must end first
        raise await self.explain_missing(call.shard, missing)

    async def _run_pooled(self, call: Call[T], deadline: Deadline) -> T:
        pool = self._pools.get()
        connection = self._borrow(pool, call.shard)
        try:
            return await connection.run(call, deadline)
        finally:
            await self._give_back(pool, connection)

    async def run_many(self, calls: Iterable[Call[T]]) -> list[T]:
        """Runs calls of any shards, a few at once; the results are in order."""
        results: dict[int, T] = {}
        remaining = enumerate(calls)  # the runners share it, so each call runs once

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
        """Runs a plain command on the shard's server and returns its raw reply.

        Args:
            timeout_s: How long a blocking command may block, on top of `redis_timeout_s`.
        """
        pool = self._pools.get()
        connection = self._borrow(pool, shard)
        try:
            return await connection.execute(*command, timeout_s=timeout_s)
        finally:
            await self._give_back(pool, connection)

    async def execute_if_allowed(self, shard: int, *command: Argument) -> Any:
        """Runs a command that a managed Redis may have disabled; None if it has."""
        with ignore_refused_command():
            return await self.execute(shard, *command)

    async def dedicated(self, shard: int) -> DedicatedConnection:
        """Returns a connection of its own to the server of `shard`. Close it after use."""
        return DedicatedConnection(self, shard, None)

    def _borrow(self, pool: _ConnectionPool, shard: int) -> DedicatedConnection:
        idle = pool.idle.setdefault(shard, deque())
        return DedicatedConnection(self, shard, idle.pop() if idle else None)

    async def _give_back(self, pool: _ConnectionPool, connection: DedicatedConnection) -> None:
        if self._closed or pool.closed:  # during the call
            await connection.close()
        elif connection.connection is not None:
            pool.idle[connection.shard].append(connection.connection)
            connection.connection = None

    async def close_idle(self, shard: int) -> None:
        """Closes the idle connections of a shard: they lead to a server that was replaced."""
        idle = self._pools.get().idle.get(shard, deque())
        while idle:
            await idle.pop().close()

    def mark_outdated(self, shard: int) -> None:
        """Makes the next connection to a shard ask the locator again for the server.

        To be called when the server broke a connection, when it said that it is not the right one,
        and when a caller gave up waiting: a frozen server breaks no connection.
        """
        self._outdated.add(shard)

    async def connect(self, shard: int, deadline: Deadline = NO_DEADLINE) -> AsyncServerConnection:
        """Returns a new connection to the server of `shard`.

        Raises:
            ConnectionLost: If connecting failed, but may be tried again.
            RedisUnreachable: If the engine is closed, or its embedded server does not start.
        """
        try:
            connection = await self._connect(shard, deadline)
        except BaseException:
            self.mark_outdated(shard)
            raise
        self._outdated.discard(shard)
        return connection

    async def _connect(self, shard: int, deadline: Deadline) -> AsyncServerConnection:
        if self._closed:
            raise closed(self.address.shown)
        if self.address.kind == "fake":
            return fake.AsyncFakeServerConnection(self.address.path)
        try:
            if self._locator is None:
                began = clock.monotonic()
                self._locator = await asyncio.to_thread(make_locator, self.address, deadline)
                deadline.postpone(clock.monotonic() - began)  # it may have started a server
            with _thread_timeout(deadline):
                endpoint = await self._locate(self._locator, shard, deadline)
                options = await self._options(endpoint)
        except connection_errors() as error:
            raise translate(error, "connect", self.address) from error
        kind = AsyncSocketConnection if is_plain(endpoint) else AsyncRedisPyConnection
        try:
            with AnswerTimeout(deadline.limit_attempt(REPLY_TIMEOUT_S), deadline):
                return await kind(endpoint, options).open()
        except connection_errors() as error:
            raise await self._explain(error, endpoint, deadline) from error

    async def _locate(self, locator: ServerLocator, shard: int, deadline: Deadline) -> Endpoint:
        """Returns the server of a shard, and closes the idle connections to an earlier one."""
        if isinstance(locator, StaticLocator):
            endpoint = locator.locate(shard)
        else:
            endpoint = await asyncio.to_thread(
                locator.locate, shard, refresh=shard in self._outdated, deadline=deadline
            )
        if self._pools.get().endpoints.get(shard) != endpoint:
            await self.close_idle(shard)  # the old server may never answer
            self._pools.get().endpoints[shard] = endpoint
        return endpoint

    async def _explain(self, error: Exception, endpoint: Endpoint, deadline: Deadline) -> Exception:
        """Returns the error to raise for a failed connection; with the cause, if time allows."""
        try:
            with _thread_timeout(deadline):
                return await asyncio.to_thread(
                    connect_errors.explain, error, endpoint, self.address, deadline
                )
        except TimeoutError:
            return translate(error, "connect", self.address)

    async def _options(self, endpoint: Endpoint) -> dict[str, Any]:
        """Returns the options of a new connection, with the credentials that are valid now."""
        options = dict(endpoint.options)
        if provider := options.pop("credential_provider", None):
            login = await asyncio.to_thread(provider.get_credentials)
            # The login is (password,) or (username, password).
            options |= zip(("password", "username"), reversed(login), strict=False)
        return connection_options(
            endpoint.kind, options, name=self._name, reply_timeout_s=REPLY_TIMEOUT_S
        )

    async def check_not_replaced(
        self, connection: AsyncServerConnection, deadline: Deadline
    ) -> None:
        """Raises ConnectionError if the server of a connection was replaced as master."""
        locator = self._locator
        if not isinstance(locator, SentinelLocator):
            return
        if not isinstance(connection, AsyncSocketConnection | AsyncRedisPyConnection):
            return
        if locator.must_ask:
            with _thread_timeout(deadline):
                replaced = await asyncio.to_thread(locator.replaced, connection.endpoint, deadline)
        else:
            replaced = locator.replaced(connection.endpoint, deadline)
        if replaced:
            raise ConnectionError(REPLACED)

    async def check_data_loss(self, shard: int, *, marking: bool = False) -> bool:
        """Runs `LossDetector.check`, without waiting for replicas."""
        call = self.loss_detector.check(shard, durable=self.durability.is_on, marking=marking)
        with skip_replica_wait():
            return await self.run(call)

    async def explain_missing(self, shard: int, error: NotFound) -> NotFound:
        """Returns an error that names the loss of a missing task or flow, or else `error`."""
        if self.loss_detector.watches(shard):
            with suppress(CoordqError):  # the caller has its answer, with or without the cause
                await self.check_data_loss(shard)
        return self.loss_detector.explain(error)

    async def greet(self) -> None:
        """Checks the server, and reads the layout of the namespace."""
        asked_ms = clock.now_ms()
        info = await self.execute_if_allowed(0, "INFO")
        schema.check(info, self.address)
        schema.compare_clocks(info, asked_ms=asked_ms)
        self.shards = await self.run(schema.hello(self.address, self.durability))

    async def confirm_layout(self, shard: int, deadline: Deadline) -> None:
        """Raises SchemaMismatch unless the namespace still has our shards."""
        with self._confirming_layout():
            await self._run_pooled(
                schema.hello(self.address, self.durability, known=self.shards), deadline
            )
        if shard:
            await self._run_pooled(schema.copy_layout(shard, self.shards), deadline)

    async def close(self) -> None:
        """Closes all connections. Closing twice is fine."""
        if self._closed:
            return
        self._closed = True
        await self._pools.close()
        if self._locator is not None:
            await asyncio.to_thread(self._locator.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class DedicatedConnection:
    """One connection to one shard, which is replaced when it breaks. Not for concurrent use."""

    __slots__ = ("_deadline", "_engine", "connection", "shard")

    def __init__(
        self, engine: AsyncEngine, shard: int, connection: AsyncServerConnection | None
    ) -> None:
        self._engine = engine
        self._deadline = NO_DEADLINE
        """The deadline of the current call."""
        self.shard = shard
        self.connection = connection

    async def run(self, call: Call[T], deadline: Deadline | None = None) -> T:
        """Runs one call; the same arguments and errors as AsyncEngine.run."""
        self._deadline = deadline or self._engine.new_deadline()
        packed = self._engine.encoder.pack(call)
        reply = await self._repeat_if_lost(lambda: self._run_script(call, packed))
        while call.paged and reply[0]:  # the cursor, which is empty after the last page
            reply = await self.run(next_page(call, reply))
        return read_reply(call, reply)

    async def execute(self, *command: Argument, timeout_s: float = 0.0) -> Any:
        """Runs a plain command; timeout_s as in AsyncEngine.execute."""
        self._deadline = self._engine.new_deadline()
        packed = pack(command)
        name = str(command[0])
        return await self._repeat_if_lost(lambda: self._round_trip(packed, name, timeout_s))

    async def _repeat_if_lost(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeats `attempt` after lost connections, and keeps the engine's `outages` current."""
        engine = self._engine
        try:
            reply = await attempt()
        except ConnectionLost as error:
            # A copy, since the traceback of the error would keep the call's arguments alive.
            engine.outages[self.shard] = ConnectionLost(str(error), refusal=error.refusal)
            await engine.close_idle(self.shard)
            where = engine.address.shown
            if self._deadline.left_s <= 0:
                raise_unreachable(error, where, engine.redis_timeout_s)
            reply = await retry_until_connected_async(
                attempt,
                where=where,
                redis_timeout_s=engine.redis_timeout_s,
                deadline=self._deadline,
            )
        engine.outages.pop(self.shard, None)
        return reply

    async def attempt(self, *commands: tuple[Argument, ...]) -> list[Any] | None:
        """Runs plain commands together, and only once; returns their raw replies.

        Returns None when one of them failed or got no reply: any of them may have had its effect.
        It never waits for replicas, so use it only for heartbeats, wake-ups and housekeeping.
        """
        self._deadline = self._engine.new_deadline()
        try:
            connection = self.connection or await self._engine.connect(self.shard, self._deadline)
        except ConnectionLost:
            return None
        self.connection = None
        try:
            requests = [pack(command) for command in commands]
            wait_s = self._deadline.limit(REPLY_TIMEOUT_S)
            replies = await self._exchange(connection, requests, wait_s)
            await self._engine.check_not_replaced(connection, self._deadline)
        except connection_errors():
            self._engine.mark_outdated(self.shard)
            await connection.close()
            return None
        except BaseException:
            self._engine.mark_outdated(self.shard)
            await connection.close()
            raise
        self.connection = connection
        has_failed = any(isinstance(reply, Exception) for reply in replies)
        return None if has_failed else replies

    async def block(self, *command: Argument, timeout_s: float) -> Any:
        """Runs a blocking command with `timeout_s` as its last argument; None when it timed out."""
        return await self.execute(*command, blocking(timeout_s), timeout_s=timeout_s)

    async def _run_script(self, call: Call[Any], packed: bytes) -> Any:
        """Runs a script, after checking the user's rights and, if Redis asks, the layout."""
        check_may_repeat(call, self._engine.address)
        if self.shard not in self._engine.rights_checked:
            check = acl.check_rights(self._engine.namespace, self.shard)
            check.read(await self._run_by_sha_or_source(check, self._engine.encoder.pack(check)))
            self._engine.rights_checked.add(self.shard)
            self._engine.loss_detector.checked.discard(self.shard)
        if self.shard not in self._engine.loss_detector.checked:
            await self._look_for_loss()
        note_sent(call)
        try:
            return await self._run_by_sha_or_source(call, packed)
        except SchemaMismatch:
            await self._look_for_loss()
            await self._engine.confirm_layout(self.shard, self._deadline)
            return await self._run_by_sha_or_source(call, self._engine.encoder.pack(call))
        except RedisFull:
            trim = trim_history(self.shard)
            if not await self._run_by_sha_or_source(trim, self._engine.encoder.pack(trim)):
                raise
        # Repeating it is safe: a full Redis refuses a script only at its first write.
        return await self._run_script(call, packed)

    async def _look_for_loss(self) -> None:
        """Checks the shard on the way to another call, which a refusal here must not fail."""
        engine = self._engine
        detector = engine.loss_detector
        if detector.watches(self.shard):
            call = detector.check(self.shard, durable=engine.durability.is_on, marking=True)
            with skip_replica_wait(), suppress(CoordqError):
                read_reply(call, await self._run_by_sha_or_source(call, engine.encoder.pack(call)))
        detector.checked.add(self.shard)

    async def _run_by_sha_or_source(self, call: Call[Any], packed: bytes) -> Any:
        try:
            return await self._round_trip(packed, call.script)
        except NoScriptError:
            return await self._round_trip(self._engine.encoder.pack_eval(call), call.script)

    async def _round_trip(self, packed: bytes, operation: str, block_s: float = 0.0) -> Any:
        """Sends a request and returns its reply. Connects first if necessary.

        The connection is kept only once its reply has been read. Otherwise the next request would
        get the reply to this one.

        Args:
            operation: The name of the command or script, for errors.
            block_s: How long the command may block. This does not count towards the deadline.
        """
        connection = self.connection
        if connection is None:
            connection = await self._engine.connect(self.shard, self._deadline)
        self.connection = None
        wait_s = self._deadline.limit_attempt(REPLY_TIMEOUT_S)
        if block_s:
            self._deadline.postpone(block_s)
        try:
            if self._engine.durability.applies_to(operation):
                reply = await self._exchange_confirmed(connection, packed, wait_s, block_s)
            else:
                with AnswerTimeout(wait_s, self._deadline, block_s):
                    await connection.send(packed)
                    reply = await connection.receive()
            await self._engine.check_not_replaced(connection, self._deadline)
        except NotReplicated:  # it is an OSError too, but the connection is in order
            self.connection = connection
            raise
        except connection_errors() as error:
            raise await self._after_error(error, connection, operation) from error
        except BaseException:
            self._engine.mark_outdated(self.shard)
            await connection.close()
            raise
        self.connection = connection
        return reply

    async def _after_error(
        self, error: Exception, connection: AsyncServerConnection, operation: str
    ) -> Exception:
        """Keeps or closes the connection of a failed request, and returns the error to raise."""
        translated = translate(error, operation, self._engine.address)
        if isinstance(translated, ConnectionLost | RedisAccessDenied):
            self._engine.rights_checked.clear()
        if isinstance(translated, ConnectionLost):
            if translated.moved:
                self._engine.mark_outdated(self.shard)
            await connection.close()
        else:
            self.connection = connection
        return translated

    async def _exchange_confirmed(
        self, connection: AsyncServerConnection, packed: bytes, wait_s: float, block_s: float
    ) -> Any:
        """Sends a request, and returns its reply when the replicas have all that it shows."""
        engine = self._engine
        if not block_s and engine.durability.needs_replica_check(self.shard):
            check = engine.new_confirmation(self.shard, self._deadline)
            await self._wait_for_replicas(check, connection)
            wait_s = self._deadline.limit(wait_s)
        confirmation = engine.new_confirmation(self.shard, self._deadline)
        requests = [packed, *confirmation.next_round()]
        reply, *replies = await self._exchange(connection, requests, wait_s, block_s)
        if isinstance(reply, Exception):
            engine.durability.require_replica_check(self.shard)
            raise reply
        shows_nothing = block_s > 0 and reply is None
        if not confirmation.is_complete(replies) and not shows_nothing:
            await self._wait_for_replicas(confirmation, connection)
        return reply

    async def _wait_for_replicas(
        self, confirmation: Confirmation, connection: AsyncServerConnection
    ) -> None:
        while True:
            wait_s = self._deadline.limit_attempt(REPLY_TIMEOUT_S)
            replies = await self._exchange(connection, confirmation.next_round(), wait_s)
            if confirmation.is_complete(replies):
                return
            # The replicas of a replaced server would never come back.
            await self._engine.check_not_replaced(connection, self._deadline)
            await asyncio.sleep(confirmation.pause_s)

    async def _exchange(
        self,
        connection: AsyncServerConnection,
        requests: list[bytes],
        wait_s: float,
        block_s: float = 0.0,
    ) -> list[Any]:
        """Sends requests in one packet. Returns their replies, with errors as values."""
        replies = []
        with AnswerTimeout(max(wait_s, ROUND_S), self._deadline, block_s):
            await connection.send(b"".join(requests))
            for _ in requests:
                try:
                    replies.append(await connection.receive())
                except reply_errors() as error:
                    replies.append(error)
        return replies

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
    engine = AsyncEngine(
        parse(url, namespace=namespace, **objects), redis_timeout_s=redis_timeout_s, name=name
    )
    try:
        await engine.greet()
        if engine.address.wants_durability:
            from coordq.engine.durability_setting import apply_url

            await apply_url(engine)
    except BaseException:
        await engine.close()
        raise
    return engine
