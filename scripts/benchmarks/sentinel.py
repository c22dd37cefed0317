"""A master, its replicas and three Sentinels, perhaps on two sides of a network."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.processes import BenchmarkProcess, ProcessGroup, wait_until
from benchmarks.raw_redis import RawClient
from coordq.engine.embedded.redis_binary import find_binary

MASTER: Final = "bench"
QUORUM: Final = 2
DOWN_AFTER_MS: Final = 2000
TIMEOUT_MS: Final = 6000


@dataclass(frozen=True, slots=True)
class ServerPlacement:
    """Where a server runs."""

    host: str = "127.0.0.1"
    """Its address for other servers."""
    seen_at: str = "127.0.0.1"
    """Its address for this program."""
    prefix: tuple[str, ...] = ()
    """Words before a command that start it there, such as `ip netns exec a`."""


HERE: Final = ServerPlacement()


class SentinelNode:
    """One server, or one Sentinel."""

    def __init__(
        self,
        processes: ProcessGroup,
        name: str,
        place: ServerPlacement,
        port: int,
        conf: Sequence[str],
    ) -> None:
        self.name = name
        self.place = place
        self.port = port
        binds = dict.fromkeys((place.host, place.seen_at))
        folder = processes.folder / f"{name}-data"
        folder.mkdir()
        lines = [f"port {port}", f"bind {' '.join(binds)}", f"dir {folder}", "protected-mode no"]
        path = processes.write(f"{name}.conf", "\n".join([*lines, *conf, ""]))
        words = ["--sentinel"] if name.startswith("sentinel") else []
        command = [str(find_binary().path), str(path), *words]
        self.process: BenchmarkProcess = processes.start(name, command, prefix=place.prefix)
        wait_until(lambda: self.ask("PING"), f"{name} answers")

    @property
    def address(self) -> str:
        """Its address for other servers."""
        return f"{self.place.host}:{self.port}"

    def ask(self, *words: str | float) -> Any:
        """Sends one command on a new connection; returns None when the server does not answer."""
        with suppress(ConnectionError):
            client = RawClient(self.port, self.place.seen_at)
            try:
                return client.command(*words)
            finally:
                client.close()
        return None

    def info(self) -> str:
        """Its replication status."""
        return (self.ask("INFO", "replication") or b"").decode()


class BenchmarkSentinelSetup:
    """The servers behind a `redis+sentinel://` URL. Their process group ends them."""

    def __init__(
        self,
        processes: ProcessGroup,
        *,
        master: ServerPlacement = HERE,
        replicas: Sequence[ServerPlacement] = (HERE,),
        watchers: Sequence[ServerPlacement] = (HERE, HERE, HERE),
        conf: Sequence[str] = (),
    ) -> None:
        ports = iter(free_ports(1 + len(replicas) + len(watchers)))
        quick = ['save ""', "repl-diskless-sync-delay 0", *conf]
        self.master = SentinelNode(processes, "redis-1", master, next(ports), quick)
        quick.append(f"replicaof {master.host} {self.master.port}")
        self.replicas = [
            SentinelNode(processes, f"redis-{number}", place, next(ports), quick)
            for number, place in enumerate(replicas, start=2)
        ]
        for replica in self.replicas:
            wait_until(
                lambda server=replica: "link_status:up" in server.info(),  # type: ignore[misc]
                "a replica follows",
            )
        self.sentinels = [
            SentinelNode(processes, f"sentinel-{number}", place, next(ports), self._watch(place))
            for number, place in enumerate(watchers, start=1)
        ]
        wait_until(self._is_known, "the Sentinels know each other and the replica")

    def url(self, nearest: ServerPlacement = HERE) -> str:
        """Returns the URL for a client at that place, with the nearest Sentinels first."""
        order = sorted(self.sentinels, key=lambda sentinel: sentinel.place != nearest)
        return f"redis+sentinel://{','.join(sentinel.address for sentinel in order)}/{MASTER}"

    def promoted(self) -> SentinelNode | None:
        """The replica that was promoted to master."""
        return next((server for server in self.replicas if "role:master" in server.info()), None)

    def _watch(self, place: ServerPlacement) -> list[str]:
        return [
            f"sentinel announce-ip {place.host}",
            f"sentinel monitor {MASTER} {self.master.place.host} {self.master.port} {QUORUM}",
            f"sentinel down-after-milliseconds {MASTER} {DOWN_AFTER_MS}",
            f"sentinel failover-timeout {MASTER} {TIMEOUT_MS}",
        ]

    def _is_known(self) -> bool:
        for sentinel in self.sentinels:
            others = sentinel.ask("SENTINEL", "SENTINELS", MASTER) or []
            replicas = sentinel.ask("SENTINEL", "REPLICAS", MASTER) or []
            if len(others) + 1 < len(self.sentinels) or len(replicas) < len(self.replicas):
                return False
        return True


def free_ports(amount: int) -> list[int]:
    """Returns loopback ports on which nobody listens."""
    probes = [socket.socket() for _ in range(amount)]
    try:
        for probe in probes:
            probe.bind(("127.0.0.1", 0))
        return [int(probe.getsockname()[1]) for probe in probes]
    finally:
        for probe in probes:
            probe.close()
