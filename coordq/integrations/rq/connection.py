"""Redis access for RQ workers: a redis-py client, fenced transactions, and blocking waits."""

from __future__ import annotations

import mmap
import os
import selectors
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from inspect import signature
from typing import Any, Final
from urllib.parse import quote, urlencode

import redis
from redis import Redis, RedisError, WatchError
from redis.client import Pipeline
from redis.commands.core import Script
from redis.sentinel import MasterNotFoundError, SentinelConnectionPool, SentinelManagedConnection

from coordq.base import clock
from coordq.base.settings import rq_key_prefix
from coordq.engine.call import Argument
from coordq.engine.redis_errors import ConnectionLost
from coordq.engine.redis_url import RedisURL, mask_password
from coordq.engine.server_discovery import SentinelLocator
from coordq.engine.sync_connection import CONNECTION_CLASSES, RedisPyConnection, TLSConnection
from coordq.engine.sync_engine import Engine
from coordq.engine.wire import CONNECT_TIMEOUT_S, REPLY_TIMEOUT_S, connection_options, pack
from coordq.errors import CoordqError, InvalidSetting, RedisAccessDenied

__all__ = ["Pipeline", "Redis", "RedisError", "WatchError"]

BLOCK_S: Final = 30
REUSE_WITHIN_S: Final = 5.0
"""How long `ForkReadyPool`'s spare connection may be idle and still be reused.

A firewall may silently drop a connection that is idle for longer.
"""
Command = tuple[Argument, ...]


def check_rq_address(address: RedisURL) -> None:
    """Raises InvalidSetting if this Redis address cannot be used for RQ jobs.

    A single Lua script must be able to access both RQ's keys and coordq's keys.
    """
    if address.kind in {"cluster", "fake"}:
        raise InvalidSetting(
            f"RQ's queues cannot be used at {address.shown}: one script takes a job from RQ and "
            "makes its task, so both must be in one database of one server. A single Redis and "
            "Sentinel work; a Cluster and fake:// do not. Give --url the Redis that RQ uses; "
            "coordq's other tasks can stay where they are.",
            url=address.shown,
        )


class ForkReadyPool(redis.ConnectionPool):
    """A connection pool that opens one spare connection before forking, for the child to use.

    RQ forks a process for each job. These processes inherit and reuse the spare one after another,
    so they do not each have to connect.

    The spare is available only inside a `using_spare` block, so the job's own code cannot change
    its state. One byte of shared memory records whether the child left the spare reusable: still
    open, and with every reply read.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._spare: Any = super().make_connection()
        self._socket: object = None
        """The socket of the `_spare` connection at the fork, kept to detect a reconnection."""
        self._spare_owner: tuple[int, int] | None = None
        """The (process ID, thread ID) that may use the connection opened before the fork."""
        self._is_taken = False
        self._is_clean = mmap.mmap(-1, 1)
        self._fresh_until = 0.0

    def before_fork(self) -> None:
        """Prepares the spare connection that the next fork inherits.

        The connection is reused if it was active recently and the last fork read all its replies.
        Otherwise it is opened again.
        """
        if isinstance(self._spare, redis.SSLConnection):
            return  # The fork must connect by itself, since processes cannot share a TLS session.
        if not (self._is_clean[0] and clock.monotonic() < self._fresh_until):
            self._spare.disconnect()
            # Ignore a failure to connect. The forked process then opens its own connection.
            with suppress(RedisError):
                self._spare.connect()
        self._socket = self._spare._sock  # noqa: SLF001 - nothing public tells of a reconnection
        self._fresh_until = clock.monotonic() + REUSE_WITHIN_S
        self._is_clean[0] = False

    @contextmanager
    def using_spare(self) -> Iterator[None]:
        """Lets this thread use the connection that was opened before the fork, within the block."""
        self._spare_owner = os.getpid(), threading.get_ident()
        try:
            yield
        finally:
            self._spare_owner = None

    def get_connection(self, *args: Any, **options: Any) -> Any:
        """Returns the connection that was opened before the fork, if this thread can use it.

        If that connection is taken, closed or reserved for another thread, a pooled one is
        returned.
        """
        if self._spare_owner == (os.getpid(), threading.get_ident()) and not self._is_taken:
            self._is_clean[0] = False
            # If the server has closed the spare connection, fall back to a pooled one.
            with suppress(RedisError, OSError):
                if self._has_same_socket() and not self._spare.can_read():
                    self._is_taken = True
                    return self._spare
            self._socket = None
        return super().get_connection(*args, **options)

    def release(self, connection: Any) -> None:
        """Releases a connection.

        If a reply was left unread, redis-py has already closed the connection at this point.
        """
        if connection is self._spare:
            self._is_taken = False
            self._is_clean[0] = self._has_same_socket()
        else:
            super().release(connection)

    def _has_same_socket(self) -> bool:
        return self._socket is not None and self._socket is self._spare._sock  # noqa: SLF001


class _EvalScript(Script):
    """A script that is sent whole with EVAL, since a service may disable SCRIPT LOAD."""

    def __call__(self, keys: Any = None, args: Any = None, client: Any = None) -> Any:
        client = self.registered_client if client is None else client
        keys = keys or ()
        return client.eval(self.script, len(keys), *keys, *(args or ()))


class _EvalClient(Redis):
    """A redis-py client whose scripts need no SCRIPT command."""

    def close(self) -> None:
        """Closes the client and its connection pool.

        The pool is closed explicitly, because redis-py 5.0.0 lacks `Redis.from_pool`, which would
        make that automatic.
        """
        super().close()
        self.connection_pool.disconnect()

    def register_script(self, script: Any) -> Script:
        """Returns a script that runs with EVAL, so it works where SCRIPT LOAD is disabled.

        RQ uses scripts for its scheduler lock, rate limits and unique jobs.
        """
        return _EvalScript(self, script)


class _MasterConnection(SentinelManagedConnection):
    """A connection to the current Redis master, as reported by Sentinel."""

    def read_response(self, *args: Any, **options: Any) -> Any:
        # redis-py 5.0.0's PubSub passes `push_request`, which its Sentinel connection does not
        # accept.
        if redis.__version__ == "5.0.0":
            options.pop("push_request", None)
        return super().read_response(*args, **options)


class _MasterTLSConnection(_MasterConnection, TLSConnection):
    """A TLS connection to the current Redis master, as reported by Sentinel."""


class _MasterPool(SentinelConnectionPool):
    """A Sentinel pool that switches to a new master when coordq's engine does.

    redis-py's own pool keeps using the old master for as long as that server responds. RQ would
    then look for jobs on the old master, while coordq claims them on the new one.
    """

    def __init__(self, engine: Engine, **options: Any) -> None:
        super().__init__(engine.address.service, self, **options)
        assert isinstance(engine.locator, SentinelLocator)
        self._master = engine.locate(0)
        self._locator = engine.locator

    def discover_master(self, _service: str) -> tuple[str, int]:
        """Returns the master's host and port. redis-py calls this for each new connection."""
        try:
            self._master = self._locator.locate(0, refresh=True)
        except (ConnectionLost, CoordqError) as error:
            raise MasterNotFoundError(str(error)) from error
        return self._master.options["host"], self._master.options["port"]

    def get_connection(self, *args: Any, **options: Any) -> Any:
        """Returns a connection to the current master."""
        if self._locator.replaced(self._master):
            self.get_master_address()  # This closes the connections to the old master.
        return super().get_connection(*args, **options)


def open_rq_redis(engine: Engine, *, reply_timeout_s: float = REPLY_TIMEOUT_S) -> Redis:
    """Returns a client for RQ's code, on the engine's server.

    Raises InvalidSetting on a Cluster.
    """
    address = engine.address
    check_rq_address(address)
    endpoint = engine.locate(0)
    options = connection_options(endpoint, name="", reply_timeout_s=reply_timeout_s)
    # Turn off CLIENT SETINFO to make each job connect faster. That command is slow because redis-py
    # first reads its own version number from disk.
    if endpoint.kind == "ssl":
        # With TLS, still send CLIENT SETINFO. The server sends a TLS session ticket after
        # connecting. Unless a first command consumes the ticket, redis-py mistakes it for an unread
        # reply.
        pass
    elif "driver_info" in signature(redis.connection.AbstractConnection).parameters:
        options["driver_info"] = None
    else:
        options |= {"lib_name": None, "lib_version": None}
    if address.kind != "sentinel":
        kind = CONNECTION_CLASSES[endpoint.kind]
        return _EvalClient(connection_pool=ForkReadyPool(connection_class=kind, **options))
    del options["host"], options["port"]
    kind = _MasterTLSConnection if endpoint.kind == "ssl" else _MasterConnection
    return _EvalClient(connection_pool=_MasterPool(engine, connection_class=kind, **options))


def check_rq_keys(client: Redis, namespace: str) -> None:
    """Raises RedisAccessDenied if the client's user may not use RQ's keys."""
    try:
        client.exists(f"{rq_key_prefix()}:queues")
    except redis.exceptions.NoPermissionError as error:
        raise RedisAccessDenied(
            f"Redis does not allow this user the keys {rq_key_prefix()}:* ({error}). Use a Redis "
            f"user with the rules that `coordq acl writer --namespace {namespace} --rq` prints."
        ) from None


def check_same_database(client: Redis, rq_url: str, *, shown: str) -> None:
    """Raises InvalidSetting unless `rq_url` points to the client's database.

    `shown` is the client's URL for the error message.
    """
    try:
        with Redis.from_url(rq_url, socket_timeout=CONNECT_TIMEOUT_S) as other:
            why = compare_databases(client, other)
    except ValueError:
        why = "not usable (ValueError)"
    if why:
        raise InvalidSetting(
            f"RQ_REDIS_URL, {mask_password(rq_url)}, is {why}, and coordq's records are at "
            f"{shown}. One script takes a job from RQ and makes its task, so both must be in one "
            "database. Give --url the Redis that RQ uses; coordq's other tasks can stay where "
            "they are."
        )


def compare_databases(client: Redis, other: Redis) -> str:
    """Checks whether two clients reach the same database, by writing a probe key.

    Returns:
        "" if they do, or else a phrase for an error message, such as "another server or database".
    """
    # Use RQ's key prefix, so that a Redis user who is limited to RQ's keys may write the probe.
    probe = f"{rq_key_prefix()}:coordq-probe:{os.urandom(8).hex()}"
    try:
        client.set(probe, 1, ex=60)
        return "" if other.delete(probe) == 1 else "another server or database"
    except RedisError as error:
        return f"not usable ({type(error).__name__})"
    finally:
        client.delete(probe)


def url_of(client: Redis) -> str:
    """Returns the URL that an application's Redis client connects to.

    Raises InvalidSetting if the client's settings cannot be expressed as a URL.
    """
    pool: Any = getattr(client, "connection_pool", None)
    if pool is None or pool.connection_kwargs.get("credential_provider"):
        raise InvalidSetting(
            "The application's connection to Redis cannot be written as a URL, because it has a "
            "credential provider or does not connect to a single server. Give --url."
        )
    options = pool.connection_kwargs
    user, password = (quote(options.get(name) or "", safe="") for name in ("username", "password"))
    login = f"{user}:{password}@" if user or password else ""
    database = options.get("db") or 0
    if "path" in options:
        return f"unix://{login}{quote(options['path'])}?db={database}"
    scheme = "redis"
    query = {}
    servers = [options]
    service = ""
    if issubclass(pool.connection_class, redis.SSLConnection):
        scheme = "rediss"
        query = _tls_query(options)
    if sentinel := getattr(pool, "sentinel_manager", None):
        scheme = f"{scheme}+sentinel"
        service = f"/{quote(pool.service_name, safe='')}"
        servers = [node.connection_pool.connection_kwargs for node in sentinel.sentinels]
        sentinel_options = sentinel.sentinel_kwargs
        for name in ("username", "password"):
            if sentinel_options.get(name):
                query[f"sentinel_{name}"] = sentinel_options[name]
        if scheme.startswith("rediss") and not sentinel_options.get("ssl"):
            query["sentinel_ssl"] = "false"
    hosts = ((server.get("host", "localhost"), server.get("port", 6379)) for server in servers)
    netloc = ",".join(
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in hosts
    )
    return f"{scheme}://{login}{netloc}{service}/{database}?{urlencode(query)}".rstrip("?")


def _tls_query(options: dict[str, Any]) -> dict[str, Any]:
    """Returns the query parameters of a URL for the TLS options of a redis-py client."""
    query = {name: value for name, value in options.items() if name.startswith("ssl_") and value}
    required = options.get("ssl_cert_reqs", "required") or 0  # None means no verification
    if isinstance(required, int):
        # The tuple is indexed by the values of ssl.VerifyMode.
        required = ("none", "optional", "required")[required]
    query["ssl_cert_reqs"] = required
    if "ssl_check_hostname" in options:
        query["ssl_check_hostname"] = bool(options["ssl_check_hostname"])
    elif not signature(redis.SSLConnection).parameters["ssl_check_hostname"].default:
        query["ssl_check_hostname"] = False  # Match the default of redis-py 5.
    return query


def is_outage(error: Exception) -> bool:
    """Returns whether an error is a Redis failure other than a key with the wrong type."""
    return isinstance(error, RedisError) and "WRONGTYPE" not in str(error)


def watch_and_get(transaction: Pipeline, *keys: str) -> list[bytes | None]:
    """Watches and reads keys immediately, even if the transaction already has queued commands."""
    transaction.immediate_execute_command("WATCH", *keys)
    transaction.explicit_transaction = True  # Otherwise redis-py stops queuing commands.
    values: list[bytes | None] = transaction.immediate_execute_command("MGET", *keys)
    return values


def wait_for_list(key: str) -> Command:
    """Returns a command that blocks until a list has an entry, and leaves the list as it is."""
    return ("BLMOVE", key, key, "LEFT", "LEFT", BLOCK_S)


def wait_for_markers(keys: Collection[str]) -> Command:
    """Returns a command that blocks until one of coordq's wake-up keys has an entry."""
    return ("BZPOPMIN", *sorted(keys), BLOCK_S)


class BlockingCommands:
    """Waits for the first of several blocking commands, each on its own connection.

    This is used to wait on several lists without popping an entry, which no single Redis command
    can do.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._connections: dict[Command, RedisPyConnection] = {}
        self._sent: set[Command] = set()
        # Use poll, because forked processes would share the state of an epoll selector.
        self._selector = selectors.PollSelector()
        self._wake_read, self._wake_write = os.pipe()
        os.set_blocking(self._wake_write, False)
        self._selector.register(self._wake_read, selectors.EVENT_READ)

    def wait(self, commands: Collection[Command], timeout_s: float) -> bool:
        """Waits until a command returns data, `wake` is called, or the timeout passes.

        Returns True if a command returned data. A blocking command stays pending after this method
        returns, so its reply may have arrived before the current call. A failed command raises no
        error, and is sent again by the next call.
        """
        for command in set(commands) - self._sent:
            self._send(command)
        answered = False
        for key, _ in self._selector.select(timeout_s):
            if key.data is None:  # This is the pipe that `wake` writes to.
                os.read(self._wake_read, 4096)
                return answered
            answered |= self._receive(key.data)
        return answered

    def wake(self) -> None:
        """Interrupts the current or next call of `wait`. Any thread may call this."""
        with suppress(BlockingIOError):
            os.write(self._wake_write, b"1")

    def close(self) -> None:
        """Closes the connections."""
        for command in list(self._connections):
            self._drop(command)
        self._selector.close()
        os.close(self._wake_read)
        os.close(self._wake_write)

    def _send(self, command: Command) -> None:
        try:
            if command not in self._connections:
                connection = self._connections[command] = self._engine.open_connection(0)
                self._selector.register(connection.fileno(), selectors.EVENT_READ, command)
            self._connections[command].send(pack(command))
        except ConnectionLost, CoordqError, RedisError:
            self._drop(command)
        else:
            self._sent.add(command)

    def _receive(self, command: Command) -> bool:
        self._sent.discard(command)
        try:
            reply: Any = self._connections[command].receive()
        except RedisError:
            self._drop(command)
            return False
        return reply is not None

    def _drop(self, command: Command) -> None:
        for key in list(self._selector.get_map().values()):
            if key.data == command:
                self._selector.unregister(key.fd)
        connection = self._connections.pop(command, None)
        if connection is not None:
            connection.close()
