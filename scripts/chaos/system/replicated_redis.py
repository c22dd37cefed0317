"""A Redis in which each primary has two replicas: with a Sentinel, or as a Cluster."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from typing import Final

from redis.crc import key_slot

from chaos.history.append_only_files import ARCHIVE
from chaos.system.redis_servers import (
    HOST,
    MASTER,
    PERSISTENCE,
    Sentinel,
    Server,
    execute,
    wait_until,
)
from coordq.errors import CoordqError

REPLICAS: Final = 2
HASH_SLOTS: Final = 16_384
CLUSTER_PRIMARIES: Final = 3
REPLICATED: Final = PERSISTENCE | {
    "appendfsync": "no",  # what a killed process has written is still in the file
    "auto-aof-rewrite-percentage": "0",  # the checker reads the single writes
    "repl-diskless-sync-delay": "0",
    "loglevel": "notice",
}
CLUSTER_NODE: Final = REPLICATED | {
    "cluster-enabled": "yes",
    "cluster-announce-ip": HOST,
    "cluster-node-timeout": "1500",
    "cluster-replica-validity-factor": "0",
    "cluster-allow-replica-migration": "no",
}
QUICK_SENTINEL: Final = ("info-period", "500", "publish-period", "700", "tilt-period", "1000")
"""In milliseconds. A primary that was replaced while it lived is demoted after three seconds."""


class ReplicatedSetup(ABC):
    """What Sentinel and Cluster have in common."""

    def __init__(self, folder: Path, groups: list[list[Server]]) -> None:
        self.groups = groups
        """The servers that have the same data."""
        self.servers = [server for group in groups for server in group]
        self._archive = folder / ARCHIVE
        self._archive.mkdir()

    @abstractmethod
    def master(self) -> Server:
        """A primary that has a shard."""

    @abstractmethod
    def ask_for_failover(self, replica: Server) -> None:
        """Begins a planned failover in the group of this replica. Raises CoordqError."""

    @abstractmethod
    def count_failovers(self) -> int:
        """How often a replica was promoted, as the servers have logged it."""

    @abstractmethod
    def _all_agree(self) -> bool:
        """Whether those who decide on failovers take every server for healthy."""

    def others(self, server: Server) -> list[Server]:
        """The other servers of its group."""
        (group,) = (group for group in self.groups if server in group)
        return [other for other in group if other is not server]

    def restart(self, server: Server) -> None:
        """Starts a server that was killed, and that is no primary any more."""
        server.start()

    def is_settled(self) -> bool:
        """Whether each group has one primary, which both replicas follow."""
        try:
            return all(map(_is_complete, self.groups)) and self._all_agree()
        except OSError, CoordqError:
            return False

    def archive_writes(self) -> None:
        """Links to each append-only file, since a server deletes it when it copies another."""
        for server in self.servers:
            for path in server.folder.glob("appendonlydir/*.incr.aof"):
                with suppress(FileExistsError, FileNotFoundError):
                    (self._archive / f"{server.folder.name}-{path.name}").hardlink_to(path)

    def close(self) -> None:
        """Ends all servers."""
        for server in self.servers:
            server.kill()


def _is_complete(group: list[Server]) -> bool:
    infos = [execute(server.port, "INFO", "replication", "persistence") for server in group]
    followers = [info.count("state=online") for info in infos if "role:master" in info]
    has_files = all(
        "aof_rewrite_in_progress:0" in info and "aof_rewrite_scheduled:0" in info for info in infos
    )
    is_connected = followers == [REPLICAS] and all(server.is_ready for server in group)
    return is_connected and has_files and _has_caught_up(group, max(map(_offset_in, infos)))


def _has_caught_up(group: list[Server], offset: int) -> bool:
    """A replica is online once it has the snapshot, and still lacks what was written since."""
    infos = (execute(server.port, "INFO", "replication") for server in group)
    return all(_offset_in(info) >= offset for info in infos)


def _offset_in(info: str) -> int:
    return int(info.partition("master_repl_offset:")[2].split()[0])


def _follow_primary(group: list[Server]) -> None:
    roles = {server.port: execute(server.port, "ROLE") for server in group}
    followed = {port: int(role[2]) for port, role in roles.items() if role[0] == "slave"}
    for port, source in followed.items():
        if source in followed:
            execute(port, "CLUSTER", "REPLICATE", execute(followed[source], "CLUSTER", "MYID"))


def _make_group(folder: Path, name: str, settings: dict[str, str]) -> list[Server]:
    return [Server(folder / f"{name}-{index}", **settings) for index in range(1 + REPLICAS)]


class SentinelSetup(ReplicatedSetup):
    """A primary, two replicas, and a Sentinel."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, [_make_group(folder, "redis", REPLICATED)])
        primary, *replicas = self.servers
        primary.start()
        for replica in replicas:
            replica.settings["replicaof"] = f"{HOST} {primary.port}"
            replica.start()
        self._sentinel = Sentinel(folder / "sentinel", primary)
        self._sentinel.start()
        execute(self._sentinel.port, "SENTINEL", "DEBUG", *QUICK_SENTINEL)
        self.servers.insert(0, self._sentinel)
        wait_until(self.is_settled)
        self.ports = [server.port for server in self.servers]
        self.url = self.url_at(self.ports)

    def master(self) -> Server:
        """The server that the Sentinel names."""
        _, port = execute(self._sentinel.port, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER)
        return next(server for server in self.servers if server.port == int(port))

    def ask_for_failover(self, replica: Server) -> None:
        """The Sentinel chooses the replica itself."""
        execute(self._sentinel.port, "SENTINEL", "FAILOVER", MASTER)

    def count_failovers(self) -> int:
        """Counts the Sentinel's changes of primary."""
        return self._sentinel.log.count("+switch-master")

    def restart(self, server: Server) -> None:
        """Starts it as a replica of the present primary."""
        primary = next(other for other in self.others(server) if other.is_primary)
        server.settings["replicaof"] = f"{HOST} {primary.port}"
        server.start()

    def _all_agree(self) -> bool:
        primary = execute(self._sentinel.port, "SENTINEL", "MASTER", MASTER)
        replicas = execute(self._sentinel.port, "SENTINEL", "REPLICAS", MASTER)
        expected = ["master", *["slave"] * REPLICAS]
        return all(
            [fields[fields.index(name) + 1] for fields in (primary, *replicas)] == expected
            for name in ("flags", "role-reported")
        )

    def url_at(self, ports: list[int]) -> str:
        """The URL of the Sentinel, or of the proxy to it."""
        return f"redis+sentinel://{HOST}:{ports[0]}/{MASTER}"


class ClusterSetup(ReplicatedSetup):
    """Three primaries with two replicas each. `roots` are the key prefixes of the shards."""

    def __init__(self, folder: Path, roots: list[str]) -> None:
        names = [f"redis-{index}" for index in range(CLUSTER_PRIMARIES)]
        super().__init__(folder, [_make_group(folder, name, CLUSTER_NODE) for name in names])
        for epoch, server in enumerate(self.servers, 1):
            server.start()
            execute(server.port, "CLUSTER", "SET-CONFIG-EPOCH", str(epoch))
        self._assign_hash_slots(roots)
        self.ports = [server.port for server in self.servers]
        for port in self.ports[1:]:
            execute(self.ports[0], "CLUSTER", "MEET", HOST, str(port))
        wait_until(lambda: all(server.is_ready for server in self.servers))
        for primary, *replicas in self.groups:
            node_id = execute(primary.port, "CLUSTER", "MYID")
            for replica in replicas:
                execute(replica.port, "CLUSTER", "REPLICATE", node_id)
        wait_until(self.is_settled)
        self.url = self.url_at(self.ports)
        self._with_data = cycle(self.groups[: len(roots)])

    def _assign_hash_slots(self, roots: list[str]) -> None:
        owners = [hash_slot * CLUSTER_PRIMARIES // HASH_SLOTS for hash_slot in range(HASH_SLOTS)]
        for shard, root in enumerate(roots):
            owners[key_slot(root.encode())] = shard % CLUSTER_PRIMARIES
        for index, (primary, *_) in enumerate(self.groups):
            hash_slots = [
                str(hash_slot) for hash_slot, owner in enumerate(owners) if owner == index
            ]
            execute(primary.port, "CLUSTER", "ADDSLOTS", *hash_slots)

    def master(self) -> Server:
        """Each time another of the primaries that have a shard."""
        for server in next(self._with_data):
            if server.is_primary:
                return server
        raise CoordqError("no server of the group answers as its primary.")

    def ask_for_failover(self, replica: Server) -> None:
        """Tells the replica to take over."""
        execute(replica.port, "CLUSTER", "FAILOVER")

    def count_failovers(self) -> int:
        """Counts the elections that replicas have won."""
        return sum(server.log.count("Failover election won") for server in self.servers)

    def is_settled(self) -> bool:
        """Also does what an operator would do about a replica that follows another replica.

        Redis may leave it so for ever, if the old primary returns in the moment of the election.
        """
        for group in self.groups:
            with suppress(OSError, CoordqError):
                _follow_primary(group)
        return super().is_settled()

    def _all_agree(self) -> bool:
        views = (execute(server.port, "CLUSTER", "NODES") for server in self.servers)
        replicas = CLUSTER_PRIMARIES * REPLICAS
        return all("fail" not in view and view.count("slave") == replicas for view in views)

    def url_at(self, ports: list[int]) -> str:
        """The URL of all nodes, or of the proxies to them."""
        return "redis+cluster://" + ",".join(f"{HOST}:{port}" for port in ports)
