"""The sync engine: runs calls on the server that holds their shard.

It is thread-safe: each call takes a connection for its shard from a pool. A forked child starts
with an empty pool. A lost connection is replaced and the call repeated, until `redis_timeout_s`
seconds have passed since it began.
"""

from __future__ import annotations

import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Protocol, Self, TypeVar

import redis

from coordq.base import clock
from coordq.base.blocking_waits import blocking_call_hook
from coordq.base.process_local import ProcessLocal
from coordq.engine import acl, connect_errors, fake, schema
from coordq.engine.call import Argument, Call, next_page, trim_history
from coordq.engine.deadline import NO_DEADLINE, Deadline
from coordq.engine.durability import ROUND_S, Confirmation, skip_replica_wait
from coordq.engine.engine_base import EngineBase
from coordq.engine.reconnect import (
    check_may_repeat,
    note_sent,
    raise_unreachable,
    retry_until_connected,
)
from coordq.engine.redis_errors import (
    REPLACED,
    ConnectionLost,
    NoScriptError,
    closed,
    ignore_refused_command,
    translate,
)
from coordq.engine.redis_url import RedisURL, parse
from coordq.engine.server_discovery import Endpoint, SentinelLocator, ServerLocator, make_locator
from coordq.engine.sync_connection import RedisPyConnection
from coordq.engine.wire import REPLY_TIMEOUT_S, connection_options, limit_timeouts, pack, read_reply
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
SENT_AHEAD_MAX = 2
"""How many calls of run_many are sent ahead: Redis runs one while the next is encoded."""
CALLS_MAX = 32
"""How many calls may run at once on a shard, each on a connection of its own; the others wait. A
command that blocks does not count."""
BATCHES_MAX = 8
"""How many callers of run_many may send ahead at once; the others make one call at a time."""


class ServerConnection(Protocol):
    """One connection: it sends encoded requests, and receives replies in order."""

    def set_timeout(self, seconds: float) -> None:
        """Limits each wait of `send` and `receive` from now on."""

    def send(self, packed: bytes) -> None:
        """Sends an encoded request."""

    def receive(self) -> Any:
        """Receives the reply to the oldest open request."""

    def close(self) -> None:
        """Closes the connection."""


@contextmanager
def _wait_for_turn(callers: list[threading.Lock], deadline: Deadline) -> Iterator[None]:
    """Waits until the caller is among the first CALLS_MAX `callers`. Raises ConnectionLost.

    A semaphore would let busy greenlets overtake the others for ever, lose a permit to Ctrl-C, and
    block all greenlets if it was made before gevent patched the process.
    """
    gate = threading.Lock()
    try:
        callers.append(gate)
        while gate not in callers[:CALLS_MAX]:
            # The first round locks the gate, and the next blocks until a leaving caller opens it.
            was_open = gate.acquire(timeout=deadline.limit(REPLY_TIMEOUT_S))
            if not was_open or deadline.left_s <= 0:
                raise ConnectionLost("earlier calls are still waiting for it")
        yield
    finally:
        callers.remove(gate)
        for admitted_gate in callers[:CALLS_MAX]:
            if admitted_gate.locked():
                with suppress(RuntimeError):  # another thread was faster
                    admitted_gate.release()


def _exchange(connection: ServerConnection, requests: list[bytes], wait_s: float) -> list[Any]:
    """Sends requests in one packet. Returns their replies, with errors as values."""
    connection.set_timeout(max(wait_s, ROUND_S))
    connection.send(b"".join(requests))
    replies = []
    for _ in requests:
        try:
            replies.append(connection.receive())
        except redis.ResponseError as error:
            replies.append(error)
    return replies


class _ProcessPool:
    """The idle connections of one process, and the callers that wait for their turn."""

    def __init__(self) -> None:
        self.idle: defaultdict[int, deque[ServerConnection]] = defaultdict(deque)
        """By shard."""
        self.callers: defaultdict[int, list[threading.Lock]] = defaultdict(list)
        """By shard."""
        self.batches: list[threading.Lock] = []


class Engine(EngineBase):
    """A namespace on a Redis server. Made by `open_engine`."""

    def __init__(self, address: RedisURL, *, redis_timeout_s: float | None, name: str) -> None:
        super().__init__(address, redis_timeout_s=redis_timeout_s, name=name)
        self._locator: ServerLocator | None = (
            None if address.kind == "fake" else make_locator(address, self.new_deadline())
        )
        self._reply_timeout_s: float = address.options.get("socket_timeout", REPLY_TIMEOUT_S)
        self._pool = ProcessLocal(_ProcessPool)

    # -- calls ---------------------------------------------------------------------------------

    def run(self, call: Call[T], deadline: Deadline | None = None) -> T:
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
        packed = self.encoder.pack(call)
        deadline = deadline or self.new_deadline()
        try:
            reply = self._run_script(call, packed, deadline)
        except ConnectionLost as error:
            reply = self._repeat(partial(self._run_script, call, packed, deadline), error, deadline)
        while call.paged and reply[0]:  # the cursor, which is empty after the last page
            reply = self.run(next_page(call, reply))
        return self._read(call, reply)

    def run_many(self, calls: Iterable[Call[T]]) -> list[T]:
        """Runs calls of any shards, in order. The next is sent before the last has its reply."""
        batches = self._pool.get().batches
        if len(batches) >= BATCHES_MAX:
            return [self.run(call) for call in calls]
        with _wait_for_turn(batches, NO_DEADLINE):
            return self._run_pipelined(calls)

    def _run_pipelined(self, calls: Iterable[Call[T]]) -> list[T]:
        results: list[T] = []
        pending: deque[tuple[Call[T], ServerConnection | None]] = deque()
        try:
            for call in calls:
                deadline = self.new_deadline()
                connection = self._send(call, deadline)
                pending.append((call, connection))
                # Nothing is sent ahead of a call that could not be sent: it would wait as long.
                while pending and (connection is None or len(pending) >= SENT_AHEAD_MAX):
                    results.append(self._receive(*pending.popleft(), deadline))
                    deadline = self.new_deadline()
            while pending:
                results.append(self._receive(*pending.popleft(), self.new_deadline()))
        finally:
            # after an error, replies are still to come on these connections, so nobody may use them
            # again
            for _, connection in pending:
                if connection is not None:
                    connection.close()
        return results

    def execute(self, shard: int, *command: Argument, timeout_s: float = 0.0) -> Any:
        """Runs a plain command on the shard's server and returns its raw reply.

        Args:
            timeout_s: How long a blocking command may block, on top of `redis_timeout_s`.
        """
        packed = pack(command)
        name = str(command[0])
        deadline = self.new_deadline()

        def execute_once() -> Any:
            if timeout_s:  # a blocking command does not count towards CALLS_MAX
                around_blocking_call = blocking_call_hook.get()
                guard = around_blocking_call()
            else:
                guard = self._turn(shard, name, deadline)
            with guard:
                connection = self._get_connection(shard, deadline)
                return self._round_trip(
                    connection, shard, packed, name, deadline, block_s=timeout_s
                )

        try:
            return execute_once()
        except ConnectionLost as error:
            return self._repeat(execute_once, error, deadline)

    def _repeat(self, attempt: Callable[[], T], error: ConnectionLost, deadline: Deadline) -> T:
        """Repeats an attempt that has failed with `error`, if there is time left."""
        where = self.address.shown
        if deadline.left_s <= 0:
            raise_unreachable(error, where, self.redis_timeout_s)
        return retry_until_connected(
            attempt, where=where, redis_timeout_s=self.redis_timeout_s, deadline=deadline
        )

    def execute_if_allowed(self, shard: int, *command: Argument) -> Any:
        """Runs a command that a managed Redis may have disabled; None if it has."""
        with ignore_refused_command():
            return self.execute(shard, *command)

    def check_data_loss(self, shard: int, *, marking: bool = False) -> bool:
        """Runs `LossDetector.check`, without waiting for replicas."""
        call = self.loss_detector.check(shard, durable=self.durability.is_on, marking=marking)
        with skip_replica_wait():
            return self.run(call)

    def explain_missing(self, shard: int, error: NotFound) -> NotFound:
        """Returns an error that names the loss of a missing task or flow, or else `error`."""
        if self.loss_detector.watches(shard):
            with suppress(CoordqError):  # the caller has its answer, with or without the cause
                self.check_data_loss(shard)
        return self.loss_detector.explain(error)

    # -- one exchange --------------------------------------------------------------------------

    def _check_shard(self, shard: int, deadline: Deadline) -> None:
        if shard not in self.rights_checked:
            call = acl.check_rights(self.namespace, shard)
            call.read(self._run_by_sha_or_source(call, self.encoder.pack(call), deadline))
            self.rights_checked.add(shard)
            self.loss_detector.checked.discard(shard)
        if shard not in self.loss_detector.checked:
            self._look_for_loss(shard, deadline)

    def _look_for_loss(self, shard: int, deadline: Deadline) -> None:
        """Checks a shard on the way to another call, which a refusal here must not fail."""
        detector = self.loss_detector
        if detector.watches(shard):
            call = detector.check(shard, durable=self.durability.is_on, marking=True)
            with skip_replica_wait(), suppress(CoordqError):
                reply = self._run_by_sha_or_source(call, self.encoder.pack(call), deadline)
                read_reply(call, reply)
        detector.checked.add(shard)

    def _read(self, call: Call[T], reply: Any) -> T:
        try:
            return read_reply(call, reply)
        except (TaskNotFound, FlowNotFound) as error:
            raise self.explain_missing(call.shard, error) from None

    def _run_script(self, call: Call[Any], packed: bytes, deadline: Deadline) -> Any:
        """Runs a script, after checking the user's rights and, if Redis asks, the layout."""
        check_may_repeat(call, self.address)
        self._check_shard(call.shard, deadline)
        note_sent(call)
        try:
            return self._run_by_sha_or_source(call, packed, deadline)
        except SchemaMismatch:
            self._look_for_loss(call.shard, deadline)
            self._confirm_layout(call.shard, deadline)
            return self._run_by_sha_or_source(call, self.encoder.pack(call), deadline)
        except RedisFull:
            trim = trim_history(call.shard)
            if not self._run_by_sha_or_source(trim, self.encoder.pack(trim), deadline):
                raise
        # Repeating it is safe: a full Redis refuses a script only at its first write.
        return self._run_script(call, packed, deadline)

    def _run_by_sha_or_source(self, call: Call[Any], packed: bytes, deadline: Deadline) -> Any:
        shard = call.shard
        with self._turn(shard, call.script, deadline):
            try:
                connection = self._get_connection(shard, deadline)
                return self._round_trip(connection, shard, packed, call.script, deadline)
            except NoScriptError:
                connection = self._get_connection(shard, deadline)
                with_source = self.encoder.pack_eval(call)
                return self._round_trip(connection, shard, with_source, call.script, deadline)

    def _turn(self, shard: int, operation: str, deadline: Deadline) -> AbstractContextManager[None]:
        if self.durability.may_overtake(operation):
            return nullcontext()
        return _wait_for_turn(self._pool.get().callers[shard], deadline)

    def _confirm_layout(self, shard: int, deadline: Deadline) -> None:
        """Raises SchemaMismatch unless the namespace still has our shards."""
        with self._confirming_layout():
            self.run(schema.hello(self.address, self.durability, known=self.shards), deadline)
        if shard:
            self.run(schema.copy_layout(shard, self.shards), deadline)

    def _round_trip(
        self,
        connection: ServerConnection,
        shard: int,
        packed: bytes,
        operation: str,
        deadline: Deadline,
        *,
        block_s: float = 0.0,
    ) -> Any:
        """Sends a request, returns its reply, and puts the connection back into the pool.

        Args:
            packed: The encoded request, or b"" if it was sent ahead.
            operation: The name of the command or script, for errors.
            block_s: How long the command may block. This does not count towards the deadline.
        """
        try:
            wait_s = block_s + deadline.limit_attempt(self._reply_timeout_s)
            if block_s:
                deadline.postpone(block_s)
            if packed and self.durability.applies_to(operation):
                reply = self._exchange_confirmed(
                    connection, shard, packed, deadline, wait_s=wait_s, blocks=block_s > 0
                )
            else:
                connection.set_timeout(wait_s)
                if packed:
                    connection.send(packed)
                reply = connection.receive()
            self._check_not_replaced(connection, deadline)
        except NotReplicated:  # it is a ConnectionError too, but the connection is in order
            self._pool.get().idle[shard].append(connection)
            raise
        except (redis.RedisError, ConnectionError) as error:
            raise self._after_error(error, connection, shard, operation) from error
        except BaseException:
            connection.close()
            raise
        self._pool.get().idle[shard].append(connection)
        return reply

    def _after_error(
        self, error: Exception, connection: ServerConnection, shard: int, operation: str
    ) -> Exception:
        """Keeps or closes the connection of a failed request, and returns the error to raise."""
        translated = translate(error, operation, self.address)
        if isinstance(translated, ConnectionLost | RedisAccessDenied):
            self.rights_checked.clear()
        if isinstance(translated, ConnectionLost):
            connection.close()
            self._forget_server(shard)
        else:
            self._pool.get().idle[shard].append(connection)
        return translated

    def _exchange_confirmed(
        self,
        connection: ServerConnection,
        shard: int,
        packed: bytes,
        deadline: Deadline,
        *,
        wait_s: float,
        blocks: bool,
    ) -> Any:
        """Sends a request, and returns its reply when the replicas have all that it shows."""
        if not blocks and self.durability.needs_replica_check(shard):
            check = self.new_confirmation(shard, deadline)
            self._wait_for_replicas(check, connection, deadline)
            wait_s = deadline.limit(wait_s)
        confirmation = self.new_confirmation(shard, deadline)
        reply, *replies = _exchange(connection, [packed, *confirmation.next_round()], wait_s)
        if isinstance(reply, Exception):
            self.durability.require_replica_check(shard)
            raise reply
        shows_nothing = blocks and reply is None
        if not confirmation.is_complete(replies) and not shows_nothing:
            self._wait_for_replicas(confirmation, connection, deadline)
        return reply

    def _wait_for_replicas(
        self, confirmation: Confirmation, connection: ServerConnection, deadline: Deadline
    ) -> None:
        while True:
            wait_s = deadline.limit_attempt(self._reply_timeout_s)
            replies = _exchange(connection, confirmation.next_round(), wait_s)
            if confirmation.is_complete(replies):
                return
            self._check_not_replaced(connection, deadline)  # its replicas would never come back
            time.sleep(confirmation.pause_s)

    def _check_not_replaced(self, connection: ServerConnection, deadline: Deadline) -> None:
        """Raises redis.ConnectionError if the server of a connection was replaced as master."""
        locator = self._locator
        if (
            isinstance(locator, SentinelLocator)
            and isinstance(connection, RedisPyConnection)
            and locator.replaced(connection.endpoint, deadline)
        ):
            raise redis.ConnectionError(REPLACED)

    def _send(self, call: Call[Any], deadline: Deadline) -> ServerConnection | None:
        """Sends a call ahead, and returns the connection on which its reply will arrive.

        Returns None if sending failed, or if the call needs several round trips. `_receive` then
        makes the whole call.
        """
        packed = self.encoder.pack(call)
        if call.paged or self.durability.applies_to(call.script):
            return None
        try:
            self._check_shard(call.shard, deadline)
            connection = self._get_connection(call.shard, deadline)
        except ConnectionLost:
            return None
        note_sent(call)
        try:
            connection.set_timeout(deadline.limit_attempt(self._reply_timeout_s))
            connection.send(packed)
        except redis.RedisError:
            connection.close()
            self._forget_server(call.shard)
            return None
        return connection

    def _receive(self, call: Call[T], connection: ServerConnection | None, deadline: Deadline) -> T:
        """Returns the result of a call after `_send`, and runs the call again if necessary."""
        if connection is None:
            return self.run(call, deadline)
        try:
            reply = self._round_trip(connection, call.shard, b"", call.script, deadline)
        except (ConnectionLost, NoScriptError, RedisFull, SchemaMismatch):
            return self.run(call, deadline)
        return self._read(call, reply)

    # -- connections ---------------------------------------------------------------------------

    def _get_connection(self, shard: int, deadline: Deadline) -> ServerConnection:
        try:
            return self._pool.get().idle[shard].pop()
        except IndexError:
            pass  # connecting here would put this error at the top of every traceback
        if self._closed:
            raise closed(self.address.shown)
        if self._locator is None:
            return fake.FakeServerConnection(self.address.path)
        return self.open_connection(shard, deadline)

    def _forget_server(self, shard: int) -> None:
        """Closes a shard's idle connections after one was lost, since its server may be gone."""
        self._outdated.add(shard)
        with suppress(IndexError):  # other threads take from the pool too
            while True:
                self._pool.get().idle[shard].pop().close()

    def locate(self, shard: int, deadline: Deadline = NO_DEADLINE) -> Endpoint:
        """Returns the real server of a shard."""
        assert self._locator is not None
        try:
            return self._locator.locate(shard, refresh=shard in self._outdated, deadline=deadline)
        except (redis.RedisError, OSError) as error:
            raise translate(error, "connect") from error

    @property
    def locator(self) -> ServerLocator | None:
        """What finds the servers; None for fake://."""
        return self._locator

    def open_connection(self, shard: int, deadline: Deadline = NO_DEADLINE) -> RedisPyConnection:
        """Returns a new connection to a real server, which the caller owns."""
        try:
            connection = self._connect(self.locate(shard, deadline), deadline)
        except ConnectionLost:
            self._outdated.add(shard)
            raise
        self._outdated.discard(shard)
        return connection

    def _connect(self, endpoint: Endpoint, deadline: Deadline) -> RedisPyConnection:
        options = connection_options(
            endpoint.kind, dict(endpoint.options), name=self._name, reply_timeout_s=REPLY_TIMEOUT_S
        )
        options = limit_timeouts(options, deadline.limit_attempt(math.inf))
        try:
            return RedisPyConnection(endpoint, options)
        except (redis.RedisError, OSError) as error:
            raise connect_errors.explain(error, endpoint, self.address, deadline) from error

    # -- open and close ------------------------------------------------------------------------

    def greet(self) -> None:
        """Checks the server, and reads the layout of the namespace."""
        asked_ms = clock.now_ms()
        info = self.execute_if_allowed(0, "INFO")
        schema.check(info, self.address)
        schema.compare_clocks(info, asked_ms=asked_ms)
        self.shards = self.run(schema.hello(self.address, self.durability))

    def close(self) -> None:
        """Closes all connections. Closing twice is fine."""
        if self._closed:
            return
        self._closed = True
        for idle in self._pool.get().idle.values():
            while idle:
                idle.pop().close()
        if self._locator is not None:
            self._locator.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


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
        RedisAccessDenied: If Redis refuses the login or a command.
        UnsafeServer: If Redis is too old (`server-too-old`) or evicts keys (`eviction-enabled`).
        SchemaMismatch: If the namespace has another version or number of shards.
    """
    address = parse(url, namespace=namespace, **objects)
    engine = Engine(address, redis_timeout_s=redis_timeout_s, name=name)
    try:
        engine.greet()
        if address.wants_durability:
            from coordq.engine._sync.durability_setting import apply_url

            apply_url(engine)
    except BaseException:
        engine.close()
        raise
    return engine
