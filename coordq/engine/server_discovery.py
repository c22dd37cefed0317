"""Finds the server of a shard.

A shard is one Redis Cluster slot, so one node per shard is all that has to be known of a cluster.
The answer is kept until a connection breaks or a node says MOVED. All of this is blocking code: the
async engine calls it in a thread, and only when a server may have been replaced.
redis-py is imported only for sentinels and clusters.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Any, Final, Protocol

from coordq.base.clock import monotonic
from coordq.engine import keys
from coordq.engine.redis_errors import connection_errors
from coordq.engine.redis_url import RedisURL, server_options

if TYPE_CHECKING:
    import redis
    from redis.retry import Retry

CONNECT_TIMEOUT_S = 3.0
MASTER_VALID_S: Final = 1.0
"""How old the sentinels' answer may be when a reply of the master is accepted."""
SENTINELS_PAUSE_S: Final = 10.0
"""How long to wait after no sentinel has answered."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One server, as redis-py connections need it."""

    kind: str
    """tcp, ssl or unix."""
    options: Mapping[str, Any]


class ServerLocator(Protocol):
    """Finds the server of a shard."""

    def locate(self, shard: int, *, refresh: bool = False) -> Endpoint:
        """The endpoint of `shard`. refresh: look it up again, instead of using the last answer."""

    def close(self) -> None:
        """Release what keeps the server running."""


def _no_retries() -> Retry:
    """No retries within redis-py, because the engine repeats calls."""
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    return Retry(NoBackoff(), 0)


class StaticLocator:
    """One server that never moves."""

    def __init__(self, address: RedisURL) -> None:
        self._endpoint = Endpoint(*server_options(address.url))

    def locate(self, shard: int, *, refresh: bool = False) -> Endpoint:
        """The server."""
        return self._endpoint

    def close(self) -> None:
        """Nothing to release."""


class EmbeddedLocator:
    """The embedded server of this machine, which is started again if it has died."""

    def __init__(self, address: RedisURL) -> None:
        from coordq.engine.embedded import server

        self._ensure = server.ensure
        self._handle = server.attach(Path(address.path))

    def locate(self, shard: int, *, refresh: bool = False) -> Endpoint:
        """The server's socket."""
        if refresh:
            self._ensure(self._handle)
        return Endpoint("unix", {"path": str(self._handle.socket)})

    def close(self) -> None:
        """Let the server stop if nobody else uses it."""
        self._handle.close()


class SentinelLocator:
    """The master of a service, according to its sentinels."""

    def __init__(self, address: RedisURL) -> None:
        from redis.sentinel import Sentinel

        self._service = address.service
        self._options = dict(address.options)
        self._kind = "ssl" if self._options.pop("ssl", False) else "tcp"
        # not as options of the connection: redis-py passes only the `socket_...` ones on to a
        # sentinel
        sentinel_options = {
            "socket_timeout": CONNECT_TIMEOUT_S,
            "socket_connect_timeout": CONNECT_TIMEOUT_S,
            "retry": _no_retries(),
        }
        self._sentinel = Sentinel(list(address.hosts), sentinel_kwargs=sentinel_options)
        self._known: Endpoint | None = None
        self._lock = Lock()
        self._ask_at = 0.0
        self._asking = Lock()

    @property
    def must_ask(self) -> bool:
        """Whether `replaced` is going to ask the sentinels."""
        return monotonic() >= self._ask_at

    def replaced(self, endpoint: Endpoint) -> bool:
        """Whether the sentinels name another master than `endpoint`.

        They are asked once a second at most. A master that was frozen, and was replaced meanwhile,
        continues as before until a sentinel reconfigures it, about ten seconds later. What it
        writes in that time is lost. While no sentinel answers, it counts as the master.
        """
        with self._asking:
            if self.must_ask:
                pause_s = MASTER_VALID_S
                try:
                    self.locate(0, refresh=True)
                except connection_errors():
                    pause_s = SENTINELS_PAUSE_S
                self._ask_at = monotonic() + pause_s
        return self._known != endpoint

    def locate(self, shard: int, *, refresh: bool = False) -> Endpoint:
        """The master."""
        with self._lock:
            if self._known is None or refresh:
                host, port = self._ask_sentinels()
                self._known = Endpoint(self._kind, {**self._options, "host": host, "port": port})
            return self._known

    def _ask_sentinels(self) -> tuple[str, int]:
        """Ask for the master.

        redis-py's own method uses another command, which learns of a promotion later. The sentinel
        that answered is asked first the next time.
        """
        import redis

        sentinels, failures = self._sentinel.sentinels, []
        for at, client in enumerate(sentinels):
            try:
                found = client.sentinel_get_master_addr_by_name(self._service)
            except redis.RedisError as error:
                failures.append(str(error))
                continue
            if isinstance(found, tuple):
                sentinels[0], sentinels[at] = client, sentinels[0]
                return _host(found[0]), int(found[1])
            failures.append("a sentinel does not know it")
        raise redis.ConnectionError(f"No master found for {self._service!r}: {'; '.join(failures)}")

    def close(self) -> None:
        """Close the connections to the sentinels."""
        for client in self._sentinel.sentinels:
            client.close()


class ClusterLocator:
    """The primary that serves a shard's slot, according to the nodes of the cluster."""

    def __init__(self, address: RedisURL) -> None:
        self._namespace = address.namespace
        self._options = dict(address.options)
        self._kind = "ssl" if self._options.pop("ssl", False) else "tcp"
        self._nodes: list[tuple[str, int]] = list(dict.fromkeys(address.hosts))
        self._slots: list[tuple[int, int, tuple[str, int]]] = []
        self._lock = Lock()

    def locate(self, shard: int, *, refresh: bool = False) -> Endpoint:
        """The primary of the shard's slot."""
        import redis
        from redis.crc import key_slot

        slot = key_slot(keys.root(self._namespace, shard).encode())
        with self._lock:
            if refresh or not self._slots:
                self._refresh()
            for first, last, (host, port) in self._slots:
                if first <= slot <= last:
                    return Endpoint(self._kind, {**self._options, "host": host, "port": port})
        raise redis.ConnectionError(f"no node of the cluster serves slot {slot}")

    def _refresh(self) -> None:
        """Ask the nodes in turn, each time beginning with another.

        A node that is cut off from the others answers as well, with what was true before.
        """
        import redis

        failures: list[str] = []
        for host, port in self._nodes:
            client = redis.Redis(
                host=host,
                port=port,
                protocol=2,
                socket_timeout=CONNECT_TIMEOUT_S,
                socket_connect_timeout=CONNECT_TIMEOUT_S,
                retry=_no_retries(),
                **({**self._options, "ssl": True} if self._kind == "ssl" else self._options),
            )
            try:
                slots, known = _read_slots(_raw(client)("CLUSTER SLOTS"), host)
            except redis.RedisError as error:
                failures.append(f"{host}:{port}: {error}")
            else:
                self._slots = slots
                asked = self._nodes[: len(failures) + 1]
                rest = self._nodes[len(failures) + 1 :]
                self._nodes = list(dict.fromkeys([*rest, *(set(known) - set(asked)), *asked]))
                return
            finally:
                client.close()
        raise redis.ConnectionError("; ".join(failures))

    def close(self) -> None:
        """Nothing to release."""


def _raw(client: redis.Redis) -> Callable[[str], Any]:
    client.response_callbacks.clear()
    return client.execute_command


def _read_slots(
    reply: Any, asked: str
) -> tuple[list[tuple[int, int, tuple[str, int]]], list[tuple[str, int]]]:
    """Slots with their primaries, and all nodes, from CLUSTER SLOTS.

    asked: the host that was asked, for a node that does not know its own name.
    """
    slots: list[tuple[int, int, tuple[str, int]]] = []
    nodes: list[tuple[str, int]] = []
    for first, last, *nodes_of_slot in reply:
        found = [(_host(row[0]) or asked, int(row[1])) for row in nodes_of_slot]
        slots.append((int(first), int(last), found[0]))
        nodes += found
    return slots, nodes


def _host(name: bytes | str | None) -> str:
    return name.decode() if isinstance(name, bytes) else name or ""


def make_locator(address: RedisURL) -> ServerLocator:
    """The locator for a URL.

    Raises RedisUnreachable (embedded-server-failed) when its server cannot be started.
    """
    kinds: dict[str, Callable[[RedisURL], ServerLocator]] = {
        "plain": StaticLocator,
        "embedded": EmbeddedLocator,
        "sentinel": SentinelLocator,
        "cluster": ClusterLocator,
    }
    return kinds[address.kind](address)
