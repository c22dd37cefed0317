"""The sync engine: runs calls on the server that holds their shard.

It is thread-safe: each call takes a connection for its shard from a pool. A forked child starts
with an empty pool. A lost connection is replaced and the call repeated, until `redis_timeout_s`
seconds have passed since it began.
"""

from __future__ import annotations

import math
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final, Protocol

import redis

from coordq.base.clock import monotonic
from coordq.base.handler_state import blocking_call_hook
from coordq.base.process_local import ProcessLocal
from coordq.engine import connect_errors, fake
from coordq.engine._sync.protocol import AbstractEngine, ServerConnection, ShardConnection
from coordq.engine.call import Argument, Call
from coordq.engine.deadline import NO_DEADLINE, Deadline
from coordq.engine.engine_base import is_pod_without_url
from coordq.engine.reconnect import note_sent
from coordq.engine.redis_errors import (
    REPLACED,
    CannotBlock,
    ConnectionLost,
    NoScriptError,
    TooManyClients,
    closed,
    translate,
)
from coordq.engine.redis_url import RedisURL, parse
from coordq.engine.server_discovery import SentinelLocator, ServerLocator, make_locator
from coordq.engine.sync_connection import RedisPyConnection, receive_all
from coordq.engine.wire import (
    REFUSAL_PAUSE_S,
    REPLY_TIMEOUT_S,
    Endpoint,
    Greeting,
    connection_options,
    limit_timeouts,
    read_reply,
)
from coordq.errors import FlowNotFound, RedisFull, SchemaMismatch, TaskNotFound

SENT_AHEAD_MAX = 2
"""How many calls `run_many` keeps in flight, so that Redis runs one while the next is encoded."""
CALLS_MAX = 32
"""The maximum number of concurrent calls per shard, not counting blocking commands.

Each call uses its own connection. Further calls wait.
"""
BATCHES_MAX = 8
"""How many concurrent `run_many` callers may pipeline. Further callers send one call at a time."""


_NO_GUARD: Final = nullcontext()


class BlockingConnection(ServerConnection, Protocol):
    """A synchronous connection whose timeouts are enforced by its socket."""

    def send(self, packed: bytes) -> None:
        """Sends an encoded request."""

    def receive(self) -> Any:
        """Receives the reply to the oldest open request."""

    def set_timeout(self, seconds: float) -> None:
        """Sets the socket timeout for later calls of `send` and `receive`."""


def _in_turn[*A, R](
    callers: list[threading.Lock], deadline: Deadline, work: Callable[[*A], R], *args: *A
) -> R:
    """Calls `work` as soon as fewer than CALLS_MAX earlier calls are in progress.

    Raises ConnectionLost if the wait times out.

    `callers` is a first-in, first-out queue. A semaphore would have three problems:

    - Busy greenlets could starve the other greenlets.
    - Ctrl-C could leave the semaphore acquired for ever.
    - If created before gevent patched the process, the semaphore would block all greenlets.
    """
    gate = threading.Lock()
    try:
        callers.append(gate)
        while gate not in callers[:CALLS_MAX]:
            # `gate` acts as an event. The first `acquire` succeeds at once, and the next blocks
            # until a finishing caller releases the lock.
            was_open = gate.acquire(timeout=deadline.limit(REPLY_TIMEOUT_S))
            if not was_open or deadline.left_s <= 0:
                raise ConnectionLost("earlier calls are still waiting for it")
        return work(*args)
    finally:
        callers.remove(gate)
        for admitted_gate in callers[:CALLS_MAX]:
            if admitted_gate.locked():
                with suppress(RuntimeError):  # Another thread may have woken this caller first.
                    admitted_gate.release()


class _ProcessPool:
    """The idle connections of one process, and the callers that wait for their turn."""

    def __init__(self) -> None:
        self.idle: defaultdict[int, deque[BlockingConnection]] = defaultdict(deque)
        """The idle connections of each shard."""
        self.callers: defaultdict[int, list[threading.Lock]] = defaultdict(list)
        """Each shard's running and waiting callers, in arrival order. See `_in_turn`."""
        self.refused_until: dict[int, float] = {}
        """The monotonic time until which each shard is assumed to be at `maxclients`."""
        self.batches: list[threading.Lock] = []


class Engine(AbstractEngine):
    """Runs blocking calls in one Redis namespace. Created by `open_engine`."""

    def __init__(self, address: RedisURL, *, redis_timeout_s: float | None, name: str) -> None:
        super().__init__(address, redis_timeout_s=redis_timeout_s, name=name)
        self.locator: ServerLocator | None = (
            None if address.kind == "fake" else make_locator(address, self.new_deadline())
        )
        """Finds each shard's server. It is None for fake://."""
        self.reply_timeout_s = address.options.get("socket_timeout", REPLY_TIMEOUT_S)
        self.pool = ProcessLocal(_ProcessPool)

    # -- Running scripts and commands --------------------------------------------------------------

    def run[T](self, call: Call[T], deadline: Deadline | None = None) -> T:
        """Runs one call in the calling thread."""
        return _PooledConnection(self, call.shard).run(call, deadline)

    # Nested calls can use the ordinary `run`. The outer call counts towards CALLS_MAX only during a
    # round trip, so the nested call never has to wait for it.
    _run_pooled = run

    def run_many[T](self, calls: Iterable[Call[T]]) -> list[T]:
        """Runs calls on any shards, sending each one before reading the previous call's reply."""
        batches = self.pool.get().batches
        if len(batches) >= BATCHES_MAX:
            return [self.run(call) for call in calls]
        return _in_turn(batches, NO_DEADLINE, self._run_pipelined, calls)

    def _run_pipelined[T](self, calls: Iterable[Call[T]]) -> list[T]:
        results: list[T] = []
        pending: deque[tuple[Call[T], BlockingConnection | None]] = deque()
        try:
            for call in calls:
                deadline = self.new_deadline()
                connection = _PooledConnection(self, call.shard, deadline).send_ahead(call)
                pending.append((call, connection))
                # Read replies until the pipeline has room for another call. If `connection` is
                # None, this call has not been sent, for example because Redis is down. In that
                # case, finish all pending calls, including this call, before sending more.
                while pending and (connection is None or len(pending) >= SENT_AHEAD_MAX):
                    results.append(self._receive(*pending.popleft(), deadline))
                    deadline = self.new_deadline()
            while pending:
                results.append(self._receive(*pending.popleft(), self.new_deadline()))
        finally:
            # Close the connections that an error has left pending. They have unread replies, so
            # they cannot be reused.
            for _, connection in pending:
                if connection is not None:
                    connection.close()
        return results

    def _receive[T](
        self, call: Call[T], connection: BlockingConnection | None, deadline: Deadline
    ) -> T:
        """Returns the result of a call after `send_ahead`, and runs it again if necessary."""
        if connection is None:
            return self.run(call, deadline)
        pooled = _PooledConnection(self, call.shard, deadline)
        try:
            reply = pooled.receive(call, connection)
        except ConnectionLost, NoScriptError, RedisFull, SchemaMismatch:
            return self.run(call, deadline)
        return pooled.read(call, reply)

    def execute(self, shard: int, *command: Argument, timeout_s: float = 0.0) -> Any:
        """Runs a plain command on a connection of the pool."""
        around_call = blocking_call_hook.get() if timeout_s else nullcontext
        with around_call():
            return _PooledConnection(self, shard).execute(*command, timeout_s=timeout_s)

    # -- Managing Redis connections ----------------------------------------------------------------

    def _open_first(self, greeting: Greeting) -> None:
        pooled = _PooledConnection(self, 0)
        pooled.open_with(lambda deadline: self.open_connection(0, deadline, greeting))

    def get_connection(self, shard: int, deadline: Deadline) -> BlockingConnection:
        """Takes an idle connection from the pool, or opens one."""
        try:
            return self.pool.get().idle[shard].pop()
        except IndexError:
            # The pool is empty. Connect after this `except` block, so that the IndexError does not
            # appear in the traceback of a connection error.
            pass
        if self._closed:
            raise closed(self.address.shown)
        if self.locator is None:
            return fake.FakeServerConnection(self.address.path)
        return self.open_connection(shard, deadline)

    def close_idle(self, shard: int) -> None:
        """Closes the idle connections of a shard in this process."""
        # Pop until IndexError, since another thread could empty the pool after a length check.
        with suppress(IndexError):
            while True:
                self.pool.get().idle[shard].pop().close()

    def check_not_replaced(self, connection: ServerConnection, deadline: Deadline) -> None:
        """Raises redis.ConnectionError if the server of a connection was replaced as master."""
        locator = self.locator
        if (
            isinstance(locator, SentinelLocator)
            and isinstance(connection, RedisPyConnection)
            and locator.replaced(connection.endpoint, deadline)
        ):
            raise redis.ConnectionError(REPLACED)

    def is_named_by_sentinels(self, connection: ServerConnection, deadline: Deadline) -> bool:
        """Returns whether a majority of the Sentinels names the connection's server as master."""
        assert self._sentinel_vote is not None
        assert isinstance(connection, RedisPyConnection)
        return self._sentinel_vote.names(connection.endpoint, deadline)

    def locate(self, shard: int, deadline: Deadline = NO_DEADLINE) -> Endpoint:
        """Returns the endpoint of a shard's server. Not available for fake://."""
        assert self.locator is not None
        try:
            return self.locator.locate(shard, refresh=shard in self._outdated, deadline=deadline)
        except (redis.RedisError, OSError) as error:
            raise translate(error, "connect") from error

    def open_connection(
        self, shard: int, deadline: Deadline = NO_DEADLINE, greeting: Greeting | None = None
    ) -> RedisPyConnection:
        """Returns a new connection to a real server, which the caller owns."""
        try:
            connection = self._connect(self.locate(shard, deadline), deadline, greeting)
        except ConnectionLost as error:
            self._note_failed_connect(shard, error)
            if isinstance(error, TooManyClients):
                self.pool.get().refused_until[shard] = monotonic() + REFUSAL_PAUSE_S
            raise
        self._outdated.discard(shard)
        return connection

    def _connect(
        self, endpoint: Endpoint, deadline: Deadline, greeting: Greeting | None
    ) -> RedisPyConnection:
        options = connection_options(endpoint, name=self._name, reply_timeout_s=REPLY_TIMEOUT_S)
        options = limit_timeouts(options, deadline.limit_attempt(math.inf))
        try:
            return RedisPyConnection(endpoint, options, greeting)
        except (redis.RedisError, OSError) as error:
            raise connect_errors.explain(error, endpoint, self.address, deadline) from error

    def close(self) -> None:
        """Closes all connections. Closing twice is fine."""
        if self._closed:
            return
        self._closed = True
        for shard in list(self.pool.get().idle):
            self.close_idle(shard)
        if self.locator is not None:
            self.locator.close()
        if self._sentinel_vote is not None:
            self._sentinel_vote.close()


class _PooledConnection(ShardConnection[Engine, BlockingConnection]):
    """Takes a connection from the pool for each request, and puts it back after the reply."""

    __slots__ = ()

    def _connect(self, _operation: str, block_s: float, /) -> BlockingConnection:
        if block_s and monotonic() < self._engine.pool.get().refused_until.get(self.shard, 0):
            # Redis recently refused a connection (`maxclients`), so make the caller poll. A
            # blocking command would tie up a connection that other threads need.
            raise CannotBlock
        return self._engine.get_connection(self.shard, self._deadline)

    def _request(self, connection: BlockingConnection, requests: list[bytes]) -> list[Any]:
        connection.send(b"".join(requests))
        return receive_all(connection.receive, len(requests))

    def _request_errors(self) -> tuple[type[Exception], ...]:
        # Do not catch every OSError. redis-py wraps socket errors in its own classes, so a plain
        # OSError has another source, such as the application's signal handler, and must reach the
        # caller.
        return redis.RedisError, ConnectionError

    def _keep(self, connection: BlockingConnection) -> None:
        self._engine.pool.get().idle[self.shard].append(connection)

    def _discard(self, connection: BlockingConnection, error: BaseException) -> None:
        connection.close()
        if isinstance(error, ConnectionLost):
            self._engine.mark_outdated(self.shard)
            self._engine.close_idle(self.shard)

    def _time_limit(
        self, connection: BlockingConnection, wait_s: float, block_s: float
    ) -> AbstractContextManager[None]:
        connection.set_timeout(block_s + wait_s)
        return _NO_GUARD

    def read[T](self, call: Call[T], reply: Any) -> T:
        try:
            return read_reply(call, reply)
        except (TaskNotFound, FlowNotFound) as error:
            raise self._engine.explain_missing(call.shard, error) from None

    def _round_trip(self, packed: bytes, operation: str, block_s: float = 0.0) -> Any:
        if block_s or self._engine.durability.may_overtake(operation, self.shard):
            return super()._round_trip(packed, operation, block_s)
        callers = self._engine.pool.get().callers[self.shard]
        return _in_turn(callers, self._deadline, super()._round_trip, packed, operation)

    def send_ahead(self, call: Call[Any]) -> BlockingConnection | None:
        """Sends a call, and returns the connection on which its reply will arrive.

        Returns None if sending failed, or if the call needs several round trips.
        """
        engine = self._engine
        packed = engine.encoder.pack(call)
        if call.paged or engine.durability.applies_to(call.script, self.shard):
            return None
        try:
            self._check_shard()
            connection = engine.get_connection(self.shard, self._deadline)
        except ConnectionLost:
            return None
        note_sent(call)
        try:
            connection.set_timeout(self._deadline.limit_attempt(engine.reply_timeout_s))
            connection.send(packed)
        except redis.RedisError as error:
            self._discard(connection, ConnectionLost(str(error)))
            return None
        return connection

    def receive(self, call: Call[Any], connection: BlockingConnection) -> Any:
        """Reads the raw reply to a call already sent on `connection`, and frees the connection."""
        try:
            connection.set_timeout(self._deadline.limit_attempt(self._engine.reply_timeout_s))
            reply = connection.receive()
            self._engine.check_not_replaced(connection, self._deadline)
        except self._request_errors() as error:
            raise self._after_error(error, connection, call.script) from error
        except BaseException as error:
            self._discard(connection, error)
            raise
        self._keep(connection)
        return reply


def open_engine(
    url: str | None = None,
    *,
    namespace: str | None = None,
    redis_timeout_s: float | None = 10.0,
    name: str = "coordq",
    **objects: object,
) -> Engine:
    """Opens a namespace.

    Args:
        url: See `coordq.engine.redis_url`.
        redis_timeout_s: How long a call may take, with all its attempts. None means no limit.
        name: The name of the connections in CLIENT LIST.
        **objects: `credential_provider` and `ssl_context`, as for `coordq.connect`.

    Raises:
        InvalidInput: If the URL is not valid (`invalid-url`).
        RedisUnreachable: If Redis does not answer in time.
        RedisAccessDenied: If Redis rejects the login or a command.
        UnsafeServer: If Redis is too old (`server-too-old`) or evicts keys (`eviction-enabled`).
        SchemaMismatch: If the namespace has another version or number of shards.
    """
    address = parse(url, namespace=namespace, **objects)
    engine = Engine(address, redis_timeout_s=redis_timeout_s, name=name)
    engine.needs_worker = is_pod_without_url(url)
    return engine.start()
