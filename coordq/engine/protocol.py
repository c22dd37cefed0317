"""The request logic of both engines: server checks, retries, and waiting for replicas.

The engines add only what differs between threads and event loops: how they connect, pool their
connections and limit a wait.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Concatenate, Protocol, Self

from coordq.base import clock, handler_state
from coordq.engine import acl, schema, scripts, server_info
from coordq.engine.async_concurrency import sleep
from coordq.engine.call import (
    Argument,
    Call,
    MakeRoomResult,
    as_text,
    blocking,
    make_room,
    next_page,
)
from coordq.engine.deadline import NO_DEADLINE, Deadline
from coordq.engine.durability import skip_replica_wait
from coordq.engine.durability_wait import ROUND_S, Confirmation
from coordq.engine.engine_base import EngineBase
from coordq.engine.reconnect import (
    check_may_repeat,
    note_sent,
    raise_unreachable,
    retry_until_connected_async,
)
from coordq.engine.redis_errors import (
    CannotBlock,
    ConnectionLost,
    NoScriptError,
    ignore_refused_command,
    translate,
)
from coordq.engine.snapshots import check_new_namespace
from coordq.engine.wire import Greeting, pack, read_reply
from coordq.errors import (
    CoordqError,
    NotFound,
    NotReplicated,
    RedisAccessDenied,
    RedisFull,
    SchemaMismatch,
)

POLL_S = 0.25
"""The polling interval used when a blocking command has to be emulated by polling."""
ROOM_POLL_S = 1.0
"""How long a running task waits before retrying a write to a Redis that is out of memory."""


class AsyncServerConnection(Protocol):
    """A connection to a Redis server. Each engine defines how it sends and receives."""

    async def close(self) -> None:
        """Closes the connection."""


class AsyncAbstractEngine(EngineBase, ABC):
    """The base class of an engine, which adds Redis requests to the state in `EngineBase`."""

    @abstractmethod
    async def run[T](self, call: Call[T], deadline: Deadline | None = None) -> T:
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

    @abstractmethod
    async def run_many[T](self, calls: Iterable[Call[T]]) -> list[T]:
        """Runs a batch of calls on any shards, and returns their results in order."""

    @abstractmethod
    async def _run_pooled[T](self, call: Call[T], deadline: Deadline | None) -> T:
        """Runs a call that is made from within another call, ignoring the limit on open calls.

        The outer call already counts towards that limit. If the inner call had to queue, each could
        wait for the other forever.
        """

    @abstractmethod
    async def execute(self, shard: int, *command: Argument, timeout_s: float = 0.0) -> Any:
        """Runs a plain command on the shard's server and returns its raw reply.

        Args:
            timeout_s: How long a blocking command may block, on top of `redis_timeout_s`.
        """

    @abstractmethod
    async def _open_first(self, greeting: Greeting) -> None:
        """Opens a connection to shard 0 for the pool."""

    @abstractmethod
    async def check_not_replaced(
        self, connection: AsyncServerConnection, deadline: Deadline
    ) -> None:
        """Raises one of the `CONNECTION_ERRORS` if the connection's server is no longer master."""

    @abstractmethod
    async def is_named_by_sentinels(
        self, connection: AsyncServerConnection, deadline: Deadline
    ) -> bool:
        """Returns whether a majority of the Sentinels names the connection's server as master."""

    @abstractmethod
    async def close(self) -> None:
        """Closes all connections. Closing twice is fine."""

    async def execute_text(self, shard: int, *command: Argument, timeout_s: float = 0.0) -> Any:
        """Like `execute`, but returns the reply's strings as text."""
        return as_text(await self.execute(shard, *command, timeout_s=timeout_s))

    async def now_ms(self, shard: int = 0) -> int:
        """Returns the time of a shard's server, in milliseconds since 1970."""
        return schema.read_time(await self.execute(shard, "TIME"))

    async def run_on_shards[**P, T](
        self, make_call: Callable[Concatenate[int, P], Call[T]], *args: P.args, **kwargs: P.kwargs
    ) -> list[T]:
        """Runs `make_call(shard, ...)` on one shard after the other, and returns the results."""
        return [await self.run(make_call(shard, *args, **kwargs)) for shard in range(self.shards)]

    async def execute_if_allowed(self, shard: int, *command: Argument) -> Any:
        """Runs a command. Returns None if the server has disabled or denied the command."""
        with ignore_refused_command():
            return await self.execute(shard, *command)

    async def check_data_loss(self, shard: int, *, marking: bool = False) -> bool:
        """Runs `LossDetector.check`, without waiting for replicas."""
        call = self.loss_detector.check(shard, durable=self.durability.is_strict, marking=marking)
        with skip_replica_wait():
            return await self.run(call)

    async def explain_missing(self, shard: int, error: NotFound) -> NotFound:
        """Checks for data loss, and returns `error` extended with any loss that explains it."""
        if self.loss_detector.watches(shard):
            with suppress(CoordqError):  # A failed check must not hide the original error.
                await self.check_data_loss(shard)
        return self.loss_detector.explain(error)

    async def start(self) -> Self:
        """Checks the server and applies the URL's settings. Closes the engine if that fails."""
        try:
            if self.address.kind == "fake":  # Fake connections have no handshake.
                await self.greet()
            else:
                await self._greet_in_handshake()
            if self.address.wants_durability:
                from coordq.engine.durability_setting import apply_url

                await apply_url(self)
        except BaseException:
            await self.close()
            raise
        return self

    async def _greet_in_handshake(self) -> None:
        """Like `greet`, but saves round trips by sending the requests with the handshake.

        These requests are read-only, since the server is not yet known to be safe. If the namespace
        is new, an ordinary call follows to create it. A failed request is also repeated as an
        ordinary call, which has the usual error handling.
        """
        check_rights = acl.check_rights(self.namespace, 0)
        hello = schema.hello(self.address, self.durability)
        read_layout = schema.read_layout(self.namespace)
        greeting = Greeting([pack(("INFO",)), self.encoder.pack(check_rights), pack(read_layout)])
        await self._open_first(greeting)
        info, denied, layout = greeting.replies
        if isinstance(info, Exception):
            info = await self._check_server()
        else:
            self._check_info(info, asked_ms=greeting.sent_ms)
        is_stored = isinstance(layout, list) and None not in layout[:2]
        if is_stored and not isinstance(denied, Exception):
            self.info_copies.reset(0, is_needed=check_rights.parse(denied))
            self.rights_checked.add(0)
            self.shards = hello.parse(layout)
        else:
            if isinstance(layout, list) and not is_stored:
                await check_new_namespace(self, info)
            self.shards = await self.run(hello)

    async def greet(self) -> None:
        """Checks that the server is safe to use, and reads the namespace's shard count."""
        await self._check_server()
        self.shards = await self.run(schema.hello(self.address, self.durability))

    async def _check_server(self) -> bytes | None:
        asked_ms = clock.now_ms()
        info: bytes | None = await self.execute_if_allowed(0, "INFO")
        self._check_info(info, asked_ms=asked_ms)
        return info

    def _check_info(self, info: bytes | None, *, asked_ms: int) -> None:
        schema.check(info, self.address)
        schema.compare_clocks(info, asked_ms=asked_ms)

    async def confirm_layout(self, shard: int, deadline: Deadline) -> None:
        """Raises SchemaMismatch if the namespace's shard count has changed since we connected."""
        hello = schema.hello(self.address, self.durability, known=self.shards)
        try:
            await self._run_pooled(hello, deadline)
        except SchemaMismatch:
            # The shard count has changed, so this client must stop using Redis. A shard that has
            # not been updated yet would still accept our old count. Send the invalid count 0 from
            # now on, which every shard rejects.
            self.encoder.expect_shards(0)
            raise
        self.encoder.expect_shards(self.shards)
        if shard:
            await self._run_pooled(schema.copy_layout(shard, self.shards), deadline)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncShardConnection[E: AsyncAbstractEngine, C: AsyncServerConnection](ABC):
    """One connection to one shard, which is replaced when it breaks. Not for concurrent use."""

    __slots__ = ("_deadline", "_engine", "connection", "shard")

    def __init__(self, engine: E, shard: int, deadline: Deadline = NO_DEADLINE) -> None:
        self._engine = engine
        self._deadline = deadline
        """The deadline of the current call."""
        self.shard = shard
        self.connection: C | None = None

    @abstractmethod
    async def _connect(self, operation: str, block_s: float, /) -> C:
        """Returns a connection that suits a request. Raises ConnectionLost, CannotBlock."""

    @abstractmethod
    def _request(self, connection: C, requests: list[bytes]) -> Awaitable[list[Any]]:
        """Sends requests in one packet. Returns the replies, including errors as exceptions."""

    @abstractmethod
    def _request_errors(self) -> tuple[type[Exception], ...]:
        """Returns the exception classes that mean a failed request on this kind of connection."""

    @abstractmethod
    async def _keep(self, connection: C) -> None:
        """Keeps a connection for reuse, after all its replies have been read."""

    @abstractmethod
    async def _discard(self, connection: C, error: BaseException) -> None:
        """Discards a connection that was lost, or whose caller has stopped waiting."""

    @abstractmethod
    def _time_limit(
        self, connection: C, wait_s: float, block_s: float, /
    ) -> AbstractContextManager[None]:
        """Returns a context manager in which requests time out after `wait_s` plus `block_s`."""

    async def run[T](self, call: Call[T], deadline: Deadline | None = None) -> T:
        """Runs one call, with the same arguments and errors as the engine's `run`."""
        self._deadline = deadline or self._engine.new_deadline()
        packed = self._engine.encoder.pack(call)
        try:
            reply = await self._repeat_if_lost(lambda: self._run_script(call, packed))
        except RedisFull:
            reply = await self._run_on_full_redis(call)
        # `reply[0]` is the cursor, which is empty after the last page.
        while call.paged and reply[0]:
            reply = await self.run(next_page(call, reply))
        return self.read(call, reply)

    async def execute(
        self, *command: Argument, timeout_s: float = 0.0, deadline: Deadline | None = None
    ) -> Any:
        """Runs a plain Redis command.

        If Redis has reached `maxclients`, a blocking command is replaced by polling, so that it
        does not tie up a connection.
        """
        self._deadline = deadline or self._engine.new_deadline()
        packed = pack(command)
        name = str(command[0])
        with suppress(CannotBlock):
            return await self._repeat_if_lost(lambda: self._round_trip(packed, name, timeout_s))
        timeout = Deadline(timeout_s)
        while (reply := await self._poll(command)) is None and timeout.left_s > 0:
            await sleep(timeout.limit(POLL_S))
        return reply

    async def _poll(self, command: tuple[Argument, ...]) -> Any:
        """Runs the non-blocking equivalent of a blocking command. Returns None if there is no data.

        Blocking with a very short timeout could still tie up the connection for 100 ms, because an
        idle Redis checks timeouts only that often.
        """
        match command:
            case ("BLPOP", str(key), _):
                item = await self.execute("LPOP", key)
                return None if item is None else [key.encode(), item]
            case ("BZPOPMIN", *marker_keys, _):
                with skip_replica_wait():
                    has_marker = await self.execute("EXISTS", *marker_keys)
                if not has_marker:
                    return None
                return await self.execute("BZPOPMIN", *marker_keys, blocking(0))
            case _:  # The remaining blocking command is XREAD.
                option = next(at for at, word in enumerate(command) if word in {"BLOCK", b"BLOCK"})
                return await self.execute(*command[:option], *command[option + 2 :])

    async def open_with(self, connect: Callable[[Deadline], Awaitable[C]]) -> None:
        """Opens and keeps a connection, retrying until the usual call deadline."""
        self._deadline = self._engine.new_deadline()
        await self._keep(await self._repeat_if_lost(lambda: connect(self._deadline)))

    def read[T](self, call: Call[T], reply: Any) -> T:
        """Returns the result of a call from its raw reply."""
        return read_reply(call, reply)

    async def _repeat_if_lost[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        try:
            return await attempt()
        except ConnectionLost as error:
            return await self._repeat_until_connected(attempt, error)

    async def _repeat_until_connected[T](
        self, attempt: Callable[[], Awaitable[T]], error: ConnectionLost
    ) -> T:
        """Repeats an attempt that has failed with `error`, if there is time left."""
        where = self._engine.address.shown
        timeout_s = self._engine.redis_timeout_s
        if self._deadline.left_s <= 0:
            raise_unreachable(error, where, timeout_s)
        return await retry_until_connected_async(
            attempt, where=where, redis_timeout_s=timeout_s, deadline=self._deadline
        )

    async def _check_shard(self) -> None:
        """Checks permissions and data loss, before a shard's first call and after each outage."""
        engine = self._engine
        if self.shard not in engine.rights_checked:
            check = acl.check_rights(engine.namespace, self.shard)
            denied = await self._run_by_sha_or_source(check, engine.encoder.pack(check))
            engine.info_copies.reset(self.shard, is_needed=check.parse(denied))
            engine.rights_checked.add(self.shard)
            engine.loss_detector.checked.discard(self.shard)
        if self.shard not in engine.loss_detector.checked:
            await self._check_loss_quietly()

    async def _run_script(self, call: Call[Any], packed: bytes) -> Any:
        """Runs a script. First checks the shard's permissions and data loss, if a check is due.

        If the script rejects our shard count, this verifies the count on shard 0 and retries.
        """
        check_may_repeat(call, self._engine.address)
        await self._check_shard()
        note_sent(call)
        try:
            reply = await self._run_by_sha_or_source(call, packed)
        except SchemaMismatch:
            await self._check_loss_quietly()
            await self._engine.confirm_layout(self.shard, self._deadline)
            # Encode the request again, because `packed` may contain an outdated shard count.
            reply = await self._run_by_sha_or_source(call, self._engine.encoder.pack(call))
        if self.shard not in self._engine.loss_detector.checked:
            await self._check_loss_quietly()  # The call has given up waiting for replicas.
        return reply

    async def _run_on_full_redis(self, call: Call[Any]) -> Any:
        """Retries a script that Redis rejected for lack of memory.

        The rejected script has changed nothing, because Redis rejects a script only at its first
        write. Before each retry, this method tries to free memory. If that fails, calls from a
        running task either write past `maxmemory` (see lua/lib/reserve.lua) or wait. Other calls
        raise RedisFull.
        """
        encoder = self._engine.encoder
        is_from_handler = bool(handler_state.current_claims.get())
        may_use_reserve = is_from_handler and scripts.load(call.script).may_use_reserve
        while True:
            # Redis is reachable, so restart the timeout.
            self._deadline = self._engine.new_deadline()
            # Restart the time limit for safe retries. Redis rejected the call, so a retry cannot
            # apply it twice.
            call.first_sent_at = None
            room = await self._repeat_if_lost(self._make_room)
            uses_reserve = may_use_reserve and room.has_reserve and not room.has_deleted
            packed = encoder.pack_for_reserve(call) if uses_reserve else encoder.pack(call)
            try:  # Retry even if nothing was deleted, since another caller may have freed memory.
                return await self._repeat_if_lost(partial(self._run_script, call, packed))
            except RedisFull:
                if room.has_deleted:
                    continue
                if call.is_optional or not handler_state.may_wait_for_memory(ROOM_POLL_S):
                    raise
            await self._wait_for_room()

    async def _make_room(self) -> MakeRoomResult:
        """Tries to free memory on this server, shard by shard, until some data has been deleted."""
        engine = self._engine
        count = 1 if engine.address.kind == "cluster" else engine.shards
        for offset in range(count):
            call = make_room((self.shard + offset) % engine.shards, is_full=True)
            room = call.parse(await self._run_by_sha_or_source(call, engine.encoder.pack(call)))
            if room.has_deleted:
                break
        return room

    async def _wait_for_room(self) -> None:
        """Waits while Redis is out of memory.

        The handler's slot is freed meanwhile, since running other tasks may free memory.
        """
        # The handlers behind this call are notified when the wait starts and when it ends. If the
        # call is a batch, more handlers may join it in between. Copy the list of their claims, so
        # that both notifications go to the same handlers.
        token = handler_state.current_claims.set(tuple(handler_state.current_claims.get()))
        try:
            with handler_state.waiting(), handler_state.blocking_call_hook.get()():
                await sleep(ROOM_POLL_S)
        finally:
            handler_state.current_claims.reset(token)

    async def _check_loss_quietly(self) -> None:
        """Checks the shard for data loss, ignoring errors so that the main call can proceed."""
        engine = self._engine
        detector = engine.loss_detector
        if detector.watches(self.shard):
            call = detector.check(self.shard, durable=engine.durability.is_strict, marking=True)
            with skip_replica_wait(), suppress(CoordqError):
                read_reply(call, await self._run_by_sha_or_source(call, engine.encoder.pack(call)))
        detector.checked.add(self.shard)

    async def _copy_info(self, shard: int) -> None:
        """Stores a copy of INFO for the scripts of a shard on this connection's server."""
        engine = self._engine
        info = None
        with ignore_refused_command():
            info = await self._round_trip(pack(("INFO",)), "INFO")
        if info is None:
            engine.info_copies.reset(shard, is_needed=False)
            return
        call = server_info.copy_info(shard, info)
        with skip_replica_wait():
            await self._run_by_sha_or_source(call, engine.encoder.pack(call))
        engine.info_copies.copied_at[shard] = clock.monotonic()

    async def _run_by_sha_or_source(self, call: Call[Any], packed: bytes) -> Any:
        if self._engine.info_copies.is_due(call):
            await self._copy_info(call.shard)
        try:
            return await self._round_trip(packed, call.script)
        except NoScriptError:
            # A new or restarted server lacks the script. EVAL runs it and caches it in one request.
            return await self._round_trip(self._engine.encoder.pack_eval(call), call.script)

    async def _round_trip(self, packed: bytes, operation: str, block_s: float = 0.0) -> Any:
        """Sends a request and returns its reply. Connects first if necessary.

        Args:
            operation: The name of the command or script, for errors.
            block_s: How long the command may block. This does not count towards the deadline.
        """
        connection = self.connection or await self._connect(operation, block_s)
        self.connection = None
        wait_s = self._deadline.limit_attempt(self._engine.reply_timeout_s)
        if block_s:
            self._deadline.postpone(block_s)
        try:
            if self._engine.durability.applies_to(operation, self.shard):
                reply = await self._exchange_confirmed(
                    connection, packed, operation, wait_s, block_s
                )
            else:
                with self._time_limit(connection, wait_s, block_s):
                    [reply] = await self._request(connection, [packed])
                if isinstance(reply, Exception):
                    raise reply  # noqa: TRY301 - it is translated like the others
            # Accept the reply only if the server is still the master. After a failover, the old
            # master may still answer, but its writes will be lost.
            await self._engine.check_not_replaced(connection, self._deadline)
        # Keep the connection, which still works. NotReplicated is an OSError, so the next clause
        # could mistake it for a network failure.
        except NotReplicated:
            await self._keep(connection)
            raise
        except self._request_errors() as error:
            # Avoid a reference cycle: `reply` may be `error`, whose traceback refers to this frame.
            reply = None
            raise await self._after_error(error, connection, operation) from error
        except BaseException as error:
            await self._discard(connection, error)
            raise
        await self._keep(connection)
        return reply

    async def _after_error(self, error: Exception, connection: C, operation: str) -> Exception:
        """Returns the error to raise for a failed request, and releases the request's connection.

        A lost connection is discarded. Any other connection is kept for reuse.
        """
        translated = translate(error, operation, self._engine.address)
        if isinstance(translated, ConnectionLost | RedisAccessDenied):
            # Check the ACL permissions again at the next call. They may have changed, or the next
            # connection may lead to a different server.
            self._engine.rights_checked.clear()
        if isinstance(translated, ConnectionLost):
            await self._discard(connection, translated)
        else:
            await self._keep(connection)
        return translated

    async def _exchange_confirmed(
        self, connection: C, packed: bytes, operation: str, wait_s: float, block_s: float
    ) -> Any:
        """Sends a request, and returns its reply once the replicas have caught up."""
        engine = self._engine
        if not block_s and engine.durability.needs_replica_check(self.shard):
            check = engine.new_confirmation(self.shard, self._deadline, operation)
            await self._wait_for_replicas(check, connection)
            wait_s = self._deadline.limit(wait_s)
        confirmation = engine.new_confirmation(self.shard, self._deadline, operation)
        requests = [packed, *confirmation.next_round()]
        reply, *replies = await self._exchange(connection, requests, wait_s, block_s)
        if isinstance(reply, Exception):
            engine.durability.require_replica_check(self.shard)
            try:
                raise reply
            finally:
                del reply  # Avoid a reference cycle through the traceback.
        if block_s and reply is None:  # The reply shows no data, so there is nothing to confirm.
            confirmation.is_complete(replies)
        elif not await self._is_confirmed(confirmation, connection, replies):
            await self._wait_for_replicas(confirmation, connection)
        return reply

    async def _wait_for_replicas(self, confirmation: Confirmation, connection: C) -> None:
        while not await self._run_round(confirmation, connection):
            # Stop waiting after a failover, since the replicas now follow another master.
            await self._engine.check_not_replaced(connection, self._deadline)
            await sleep(confirmation.pause_s)

    async def _run_round(self, confirmation: Confirmation, connection: C) -> bool:
        """Checks the replicas once, and returns whether the wait is over."""
        wait_s = self._deadline.limit_attempt(self._engine.reply_timeout_s)
        replies = await self._exchange(connection, confirmation.next_round(), wait_s)
        return await self._is_confirmed(confirmation, connection, replies)

    async def _is_confirmed(
        self, confirmation: Confirmation, connection: C, replies: list[Any]
    ) -> bool:
        """Returns whether the wait is over, given the replies of a round."""
        if confirmation.is_complete(replies):
            return True
        if confirmation.is_script_missing:
            return await self._run_round(confirmation, connection)
        if not confirmation.needs_sentinels:
            return False
        have_agreed = await self._engine.is_named_by_sentinels(connection, self._deadline)
        confirmation.note_sentinels(have_agreed=have_agreed)
        return have_agreed

    async def _exchange(
        self,
        connection: C,
        requests: list[bytes],
        wait_s: float,
        block_s: float = 0.0,
    ) -> list[Any]:
        """Sends requests and returns their replies, with a timeout long enough for one WAIT."""
        with self._time_limit(connection, max(wait_s, ROUND_S), block_s):
            return await self._request(connection, requests)
