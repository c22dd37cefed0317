"""Finds the server of a shard.

A shard is one hash slot, so even on a Cluster each shard lives on a single node.
The address is cached until a connection breaks or a node says MOVED. All of this is blocking code:
the async engine calls it in a thread, and only when a server may have been replaced.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar, Final, Protocol

import redis
from redis.crc import key_slot

from coordq.base.clock import monotonic
from coordq.base.process_local import ProcessLock
from coordq.engine import connect_errors, keys, schema
from coordq.engine.deadline import NO_DEADLINE, WAIT_MIN_S, Deadline
from coordq.engine.redis_errors import (
    CONNECTION_ERRORS,
    ConnectionLost,
    translate,
)
from coordq.engine.redis_url import RedisURL, server_options
from coordq.engine.sync_connection import RedisPyConnection
from coordq.engine.wire import CONNECT_TIMEOUT_S, Endpoint, connection_options, limit_timeouts, pack
from coordq.errors import CoordqError, RedisAccessDenied

_Node = tuple[str, int]
"""The host and port of a server."""

LOGIN_OPTIONS: Final = ("username", "password", "credential_provider")
MASTER_VALID_S: Final = 1.0
"""How long the master's address is trusted before the sentinels are asked again."""
SENTINELS_PAUSE_S: Final = 10.0
"""How long to wait before querying the sentinels again, if none of them answered."""
QUICK_REFRESH_S: Final = 1.0
"""The deadline for each Cluster node in a first attempt; see `_node_timeout_s`."""


def _endpoint_at(address: RedisURL, host: str, port: int) -> Endpoint:
    """Returns the endpoint of a Sentinel-managed master or a Cluster node."""
    options = {**address.options, "host": host, "port": port}
    kind = "ssl" if options.pop("ssl", False) else "tcp"
    return Endpoint(kind, options)


class ServerLocator(Protocol):
    """Finds the server of a shard."""

    def locate(
        self, shard: int, *, refresh: bool = False, deadline: Deadline = NO_DEADLINE
    ) -> Endpoint:
        """Returns the endpoint of `shard`.

        Args:
            refresh: Look it up again, instead of using the last answer.

        Raises:
            ConnectionLost: If the server was not found this time.
            CoordqError: If asking again would not help.
        """

    def close(self) -> None:
        """Releases the locator's connections, or its handle on an embedded server."""


@contextmanager
def _holding(process_lock: ProcessLock, deadline: Deadline) -> Iterator[None]:
    """Holds a lock of a locator. Raises ConnectionLost if it is not free by the deadline."""
    lock = process_lock.get()
    while not lock.acquire(timeout=deadline.limit(CONNECT_TIMEOUT_S)):
        if deadline.left_s <= 0:
            raise ConnectionLost("an earlier call is still looking for the server")
    try:
        yield
    finally:
        lock.release()


def _node_timeout_s(deadline: Deadline) -> float:
    """Returns the timeout for querying one Sentinel or Cluster node.

    It is only a part of the remaining time, so that there is time left to try other nodes and to
    run the actual call.
    """
    return min(CONNECT_TIMEOUT_S, max(deadline.left_s / 3, WAIT_MIN_S))


class _NodeClient:
    """Queries Sentinels or Cluster nodes, and keeps the most recent connection open."""

    def __init__(self, address: RedisURL) -> None:
        self._address = address
        self._connection: RedisPyConnection | None = None
        self._pid = 0
        self.has_answered = False
        """Whether any Sentinel or Cluster node has ever given a usable answer. See `error_for`."""

    def ask(self, endpoint: Endpoint, *command: str, deadline: Deadline) -> Any:
        """Returns the raw reply to a command. Raises ConnectionLost or CoordqError."""
        kept = self._connection
        is_same_process = self._pid == os.getpid()  # a fork must not use its parent's connection
        if kept is not None and is_same_process and kept.endpoint == endpoint:
            # If the cached connection has broken, reconnect below.
            with suppress(*CONNECTION_ERRORS):
                return self._exchange(command, deadline)
        self.close()
        self._connection = self._connect(endpoint, deadline)
        self._pid = os.getpid()
        try:
            return self._exchange(command, deadline)
        except CONNECTION_ERRORS as error:
            if isinstance(error, redis.ResponseError):
                with suppress(*CONNECTION_ERRORS):
                    info = self._exchange(("INFO",), deadline)
                    schema.check_mode(schema.read_info(info), self._address)
            raise translate(error, " ".join(command[:2])) from error

    @property
    def has_only_host_names(self) -> bool:
        """Whether the node that has just answered has a certificate without IP addresses."""
        return self._connection is not None and self._connection.has_only_host_names

    def _connect(self, endpoint: Endpoint, deadline: Deadline) -> RedisPyConnection:
        options = connection_options(endpoint, name="coordq", reply_timeout_s=CONNECT_TIMEOUT_S)
        try:
            return RedisPyConnection(endpoint, limit_timeouts(options, _node_timeout_s(deadline)))
        except CONNECTION_ERRORS as error:
            raise connect_errors.explain(error, endpoint, self._address, deadline) from error

    def _exchange(self, command: tuple[str, ...], deadline: Deadline) -> Any:
        assert self._connection is not None
        try:
            self._connection.set_timeout(_node_timeout_s(deadline))
            self._connection.send(pack(command))
            return self._connection.receive()
        except BaseException as error:
            if not isinstance(error, redis.ResponseError):
                self.close()
            raise

    def error_for(self, failures: list[Exception], prefix: str = "") -> Exception:
        """Returns the error to raise after all nodes have failed.

        This is normally a ConnectionLost, which is retried. If a node rejected us, for example for
        a wrong password, there are two cases:

        - No node has ever answered. The URL is probably wrong, so the rejection is the final error.
        - A node has answered before, so the URL works. The rejection may come from an unrelated
          server that took over a node's address, so the call is retried.
        """
        message = prefix + "; ".join(map(str, failures))
        for failure in failures:
            if isinstance(failure, CoordqError):
                return ConnectionLost(message, refusal=failure) if self.has_answered else failure
            if isinstance(failure, ConnectionLost) and failure.refusal is not None:
                return ConnectionLost(message, refusal=failure.refusal)
        return ConnectionLost(message)

    def close(self) -> None:
        """Closes the connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


class StaticLocator:
    """One server that never moves."""

    def __init__(self, address: RedisURL) -> None:
        kind, _ = server_options(address.url)
        self._endpoint = Endpoint(kind, address.options)

    def locate(
        self, shard: int, *, refresh: bool = False, deadline: Deadline = NO_DEADLINE
    ) -> Endpoint:
        """Returns the server."""
        return self._endpoint

    def close(self) -> None:
        """Does nothing, since there is nothing to release."""


class EmbeddedLocator:
    """Locates this machine's embedded Redis server, and restarts the server if it has died."""

    def __init__(self, address: RedisURL, deadline: Deadline) -> None:
        from coordq.engine.embedded import server

        self._ensure = server.ensure
        self._handle = server.attach(Path(address.path), deadline=deadline)

    def locate(
        self, shard: int, *, refresh: bool = False, deadline: Deadline = NO_DEADLINE
    ) -> Endpoint:
        """Returns the server's socket."""
        if refresh:
            self._ensure(self._handle, deadline=deadline)
        return Endpoint("unix", {"path": str(self._handle.socket)})

    def close(self) -> None:
        """Lets the server stop if nobody else uses it."""
        self._handle.close()


class SentinelLocator:
    """Locates the current Redis master by asking the sentinels."""

    _promoted: ClassVar[Endpoint | None] = None
    """The master after the last failover that any client in this process has noticed.

    The other clients then ask their sentinels at once. Otherwise a handler's client could look on
    the old master for a task that its worker has just claimed on the new one.
    """

    def __init__(self, address: RedisURL) -> None:
        self._address = address
        self._hosts = list(address.hosts)
        self._client = _NodeClient(address)
        self._needs_login = False
        self._known: Endpoint | None = None
        self._lock = ProcessLock()
        self._ask_at = 0.0
        self._promoted_at_last_ask: Endpoint | None = None
        self._asking = ProcessLock()

    @property
    def must_ask(self) -> bool:
        """Whether the cached master address is stale, so that `replaced` will query Sentinel."""
        has_missed_failover = self._promoted not in (self._known, self._promoted_at_last_ask)
        return has_missed_failover or monotonic() >= self._ask_at

    def replaced(self, endpoint: Endpoint, deadline: Deadline = NO_DEADLINE) -> bool:
        """Returns whether the sentinels report a master other than `endpoint`.

        A master that was replaced while frozen keeps accepting writes until a sentinel reconfigures
        it, about ten seconds later, and those writes are lost. The sentinels are asked once a
        second, and when another client has noticed a failover. While none of them answers, the last
        known master is trusted.
        """
        if self.must_ask:
            with suppress(ConnectionLost), _holding(self._asking, deadline):
                self._confirm_master(deadline)
        return self._known != endpoint

    def _confirm_master(self, deadline: Deadline) -> None:
        if not self.must_ask:
            return  # Another thread queried the sentinels while we waited for the lock.
        promoted = self._promoted
        pause_s = MASTER_VALID_S
        try:
            self.locate(0, refresh=True, deadline=deadline)
        except ConnectionLost, CoordqError:
            pause_s = SENTINELS_PAUSE_S
        self._ask_at = monotonic() + pause_s
        self._promoted_at_last_ask = promoted

    def locate(
        self, shard: int, *, refresh: bool = False, deadline: Deadline = NO_DEADLINE
    ) -> Endpoint:
        """Returns the master."""
        with _holding(self._lock, deadline):
            if self._known is None or refresh:
                host, port = self._ask_sentinels(deadline)
                master = _endpoint_at(self._address, host, port)
                if self._known not in (None, master):
                    SentinelLocator._promoted = master
                self._known = master
            return self._known

    def _sentinel_endpoint(self, host: _Node) -> Endpoint:
        """Returns the endpoint of a sentinel.

        By default, the endpoint uses the master's TLS options. If the sentinel requires a login, it
        also uses the master's credentials. The URL's `sentinel_...` parameters override these
        defaults.
        """
        own_options = {
            name.removeprefix("sentinel_"): text
            for name, text in self._address.sentinel_options.items()
        }
        is_tls_off = own_options.pop("ssl", None) == "false"
        kind = "ssl" if self._address.options.get("ssl") and not is_tls_off else "tcp"
        uses_master_login = self._needs_login and not own_options
        host_name, port = host
        options: dict[str, Any] = {"host": host_name, "port": port, **own_options}
        for name, value in self._address.options.items():
            is_shared_login = uses_master_login and name in LOGIN_OPTIONS
            is_shared_tls = kind == "ssl" and name.startswith("ssl_")
            if is_shared_login or is_shared_tls:
                options[name] = value
        return Endpoint(kind, options)

    def _ask_sentinels(self, deadline: Deadline) -> _Node:
        """Asks for the master. The sentinel that answered is asked first the next time."""
        service = self._address.service
        failures = list[Exception]()
        for index, host in enumerate(self._hosts):
            try:
                master = self._ask(host, deadline)
            except (ConnectionLost, CoordqError) as error:
                failures.append(error)
                continue
            if master:
                self._hosts[0], self._hosts[index] = host, self._hosts[0]
                self._client.has_answered = True
                master_host, master_port = master
                return _host(master_host), int(master_port)
            failures.append(
                ConnectionLost(f"Sentinel {host[0]}:{host[1]} does not watch that name")
            )
        raise self._client.error_for(failures, f"No master found for {service!r}: ")

    def _ask(self, host: _Node, deadline: Deadline) -> Any:
        """Asks one sentinel for the master's address.

        A sentinel may or may not require the master's credentials. If access is denied without
        them, this retries with them, and vice versa.
        """
        command = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._address.service)
        try:
            return self._client.ask(self._sentinel_endpoint(host), *command, deadline=deadline)
        except (ConnectionLost, CoordqError) as error:
            if not isinstance(getattr(error, "refusal", error), RedisAccessDenied):
                raise
        self._needs_login = not self._needs_login
        try:
            return self._client.ask(self._sentinel_endpoint(host), *command, deadline=deadline)
        except RedisAccessDenied as error:
            raise RedisAccessDenied(
                f"Sentinel {host[0]}:{host[1]}: {error.message} If the Sentinels have a login of "
                "their own, give it in the URL as sentinel_username and sentinel_password.",
                **error.facts,
            ) from error

    def close(self) -> None:
        """Closes the connection to the sentinel."""
        self._client.close()


class ClusterLocator:
    """Locates the primary for a shard's hash slot by asking the nodes of a Redis Cluster."""

    def __init__(self, address: RedisURL) -> None:
        self._address = address
        self._client = _NodeClient(address)
        self._nodes: list[_Node] = list(dict.fromkeys(address.hosts))
        self._hash_slots: list[tuple[int, int, _Node]] = []
        """The first and last hash slot of each range, and the host and port of its primary."""
        self._has_refreshed = False
        """Whether the last refresh has succeeded."""
        self._lock = ProcessLock()

    def locate(
        self, shard: int, *, refresh: bool = False, deadline: Deadline = NO_DEADLINE
    ) -> Endpoint:
        """Returns the primary of the shard's hash slot."""
        hash_slot = key_slot(keys.root(self._address.namespace, shard).encode())
        with _holding(self._lock, deadline):
            if refresh or not self._hash_slots:
                self._refresh(deadline)
            for first, last, (host, port) in self._hash_slots:
                if first <= hash_slot <= last:
                    return _endpoint_at(self._address, host, port)
        raise ConnectionLost(f"no node of the cluster serves hash slot {hash_slot}")

    def _refresh(self, deadline: Deadline) -> None:
        """Reloads the hash slot map from the first node that answers.

        Each refresh starts with a different node, so that a node that is cut off from the cluster
        cannot keep giving us its stale map.

        A node that hangs holds up the new connections to all shards, including those of heartbeats.
        So each node gets little time, unless no node has answered in the last refresh.
        """
        failures: list[Exception] = []
        is_quick = self._has_refreshed
        self._has_refreshed = False
        for host, port in self._nodes:
            endpoint = _endpoint_at(self._address, host, port)
            limit = Deadline(deadline.limit(QUICK_REFRESH_S)) if is_quick else deadline
            try:
                reply = self._client.ask(endpoint, "CLUSTER", "SLOTS", deadline=limit)
            except (ConnectionLost, CoordqError) as error:
                failures.append(error)
                if deadline.left_s <= 0:
                    break
            else:
                self._hash_slots, known = _read_hash_slots(reply, host)
                if not self._client.has_answered and self._client.has_only_host_names:
                    # Azure gives the IP addresses of its nodes, but they all have a certificate for
                    # the host name in the URL. The first answer is always from a host in the URL.
                    options = {**self._address.options, "ssl_cluster_name": host}
                    self._address = replace(self._address, options=options)
                self._client.has_answered = self._has_refreshed = True
                asked_count = len(failures) + 1
                asked = self._nodes[:asked_count]
                not_asked = self._nodes[asked_count:]
                discovered = set(known) - set(asked)
                self._nodes = list(dict.fromkeys([*not_asked, *discovered, *asked]))
                return
            finally:
                self._client.close()
        # Rotate the list, so that the next refresh starts with the nodes that were not tried.
        self._nodes = self._nodes[len(failures) :] + self._nodes[: len(failures)]
        raise self._client.error_for(failures)

    def close(self) -> None:
        """Does nothing, since there is nothing to release."""


def _read_hash_slots(reply: Any, asked: str) -> tuple[list[tuple[int, int, _Node]], list[_Node]]:
    """Returns hash slots with their primaries, and all nodes, from CLUSTER SLOTS.

    Args:
        asked: The host that sent the reply. It is used if the reply gives no host for a node.
    """
    hash_slots: list[tuple[int, int, _Node]] = []
    nodes: list[_Node] = []
    for first, last, *nodes_of_hash_slot in reply:
        primary, *replicas = [
            (_host(host) or asked, int(port)) for host, port, *_ in nodes_of_hash_slot
        ]
        hash_slots.append((int(first), int(last), primary))
        nodes += [primary, *replicas]
    return hash_slots, nodes


def _host(name: bytes | None) -> str:
    return name.decode() if name else ""


def make_locator(address: RedisURL, deadline: Deadline = NO_DEADLINE) -> ServerLocator:
    """Returns the locator for a URL.

    Raises:
        RedisUnreachable: If an embedded server cannot be started (`embedded-server-failed`).
    """
    if address.kind == "embedded":
        return EmbeddedLocator(address, deadline)
    if address.kind == "sentinel":
        return SentinelLocator(address)
    if address.kind == "cluster":
        return ClusterLocator(address)
    return StaticLocator(address)
