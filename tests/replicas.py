"""A master, its replica and a Sentinel, for tests of failovers and lost writes.

Replication is asynchronous. `cut` stops it in an instant and for certain, so that a test can say
which writes a failover loses: freezing the replica would not do, because the writes would still
reach its socket buffer.
"""

from __future__ import annotations

from pathlib import Path
from typing import Self

import redis

from tests.servers import HOST, Server, Startable
from tests.waiting import wait_until

REPLICA_USER = "follower"
REPLICATION_SETTINGS = {
    "user": f"{REPLICA_USER} on >{REPLICA_USER} ~* &* +@all",
    "masteruser": REPLICA_USER,
    "masterauth": REPLICA_USER,
    "repl_diskless_sync_delay": "0",
}
"""Replication has a user of its own, which can be locked out."""


def cut(master: Server) -> None:
    """From now on nothing that `master` writes reaches a replica, until `resume_replication`."""
    master.ask("ACL", "SETUSER", REPLICA_USER, "off")
    master.ask("CLIENT", "KILL", "TYPE", "replica")
    wait_until(lambda: replica_count(master) == 0, what="replication to stop")


def resume_replication(master: Server) -> None:
    """Let replicas follow again, and wait until one does."""
    master.ask("ACL", "SETUSER", REPLICA_USER, "on")
    wait_until(lambda: replica_count(master), what="replication to go on")


def wait_for_replication(master: Server, *, replicas: int = 1, key: str = "replicated") -> None:
    """Wait until so many replicas have all that `master` has written. It must serve `key`."""
    with redis.Redis(HOST, master.port, single_connection_client=True) as connection:

        def have_confirmed() -> bool:
            connection.set(key, 1, px=1000)
            return bool(connection.wait(replicas, 100) == replicas)

        wait_until(have_confirmed, what="the replicas to confirm")


def replica_count(master: Server) -> int:
    """The number of replicas that are connected to a master."""
    role = master.ask("ROLE")
    return len(role[2]) if role[0] == b"master" else 0


def is_master(server: Server) -> bool:
    """Whether a server takes writes. One that changes its role closes its connections."""
    try:
        return server.is_running and server.ask("ROLE")[0] == b"master"
    except redis.ConnectionError:
        return False


class Pair(Startable):
    """A master and its replica, without automatic failover."""

    def __init__(self, binary: Path | None = None, /, **settings: str) -> None:
        self.master = Server(binary, **REPLICATION_SETTINGS | settings)
        self.replica = Server(self.master.binary, **REPLICATION_SETTINGS | settings)

    def start(self) -> Self:
        """Start both and wait until the replica is up to date."""
        self.master.start()
        self.replica.settings["replicaof"] = f"{HOST} {self.master.port}"
        self.replica.start()
        wait_until(lambda: replica_count(self.master) == 1, what="the replica to follow")
        return self

    def close(self) -> None:
        """Stop both."""
        for server in (self.replica, self.master):
            server.close()


class Trio(Pair):
    """A master and two replicas, without automatic failover."""

    def __init__(self, binary: Path | None = None, /, **settings: str) -> None:
        super().__init__(binary, repl_diskless_sync="no", **settings)  # they can confirm sooner
        self.second_replica = Server(self.master.binary)

    def start(self) -> Self:
        """Start the three and wait until both replicas confirm writes."""
        super().start()
        self.second_replica.settings = dict(self.replica.settings)
        self.second_replica.start()
        wait_for_replication(self.master, replicas=2)
        return self

    def close(self) -> None:
        """Stop the three."""
        self.second_replica.close()
        super().close()


class Sentinel(Server):
    """A single Sentinel (quorum 1) that watches `master` under the name `mymaster`."""

    name = "mymaster"

    def __init__(self, master: Server, *, down_after_ms: int, **settings: str) -> None:
        super().__init__(master.binary)
        self._more = [f"{name.replace('_', '-')} {value}" for name, value in settings.items()]
        self._master = master
        self._down_after_ms = down_after_ms

    def _arguments(self, port: int) -> list[str]:
        conf = self.folder / "sentinel.conf"
        if not conf.exists():  # it writes what it learns into its conf, and reads it at a restart
            lines = [
                f"port {port}",
                f"bind {HOST}",
                f"dir {self.folder}",
                f"logfile {self.folder / 'log'}",
                f"sentinel monitor {self.name} {HOST} {self._master.port} 1",
                f"sentinel down-after-milliseconds {self.name} {self._down_after_ms}",
                f"sentinel failover-timeout {self.name} 4000",
                *self._more,
            ]
            conf.write_text("\n".join(lines) + "\n")
        return [str(conf), "--sentinel"]


class SentinelGroup(Pair):
    """A pair and a Sentinel that promotes the replica after `down_after_ms` without a master."""

    def __init__(
        self, binary: Path | None = None, /, *, down_after_ms: int = 1000, **settings: str
    ) -> None:
        super().__init__(binary, **settings)
        self.sentinel: Sentinel | None = None
        self._down_after_ms = down_after_ms

    @property
    def url(self) -> str:
        assert self.sentinel is not None, "not started"
        return f"redis+sentinel://{self.sentinel.address}/{Sentinel.name}"

    def start(self) -> Self:
        """Start the three and wait until the Sentinel has seen an up-to-date replica."""
        super().start()
        self.sentinel = Sentinel(self.master, down_after_ms=self._down_after_ms).start()
        wait_until(self._replica_is_known, what="the Sentinel to see the replica")
        return self

    def current_master(self) -> tuple[str, int]:
        """The (host, port) of the master, according to the Sentinel."""
        assert self.sentinel is not None, "not started"
        host, port = self.sentinel.ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", Sentinel.name)
        return host.decode(), int(port)

    def fail_over(self) -> None:
        """Kill the master (SIGKILL) and wait until its replica is promoted.

        A Sentinel that was stopped for two seconds does nothing for half a minute.
        """
        self.master.kill9()
        wait_until(lambda: is_master(self.replica), within=120, what="the promotion")

    def close(self) -> None:
        """Stop the three."""
        if self.sentinel is not None:
            self.sentinel.close()
        super().close()

    def _replica_is_known(self) -> bool:
        assert self.sentinel is not None
        replicas = self.sentinel.ask("SENTINEL", "REPLICAS", Sentinel.name)
        return any(b"slave" in facts and b"ok" in facts for facts in replicas)
