"""The Redis servers of a run. `replicated_redis` joins them with a Sentinel or in a Cluster."""

from __future__ import annotations

import random
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol

from chaos.system import process_tree
from chaos.system.password import USER, PasswordFile
from coordq.base import clock
from coordq.engine.embedded.redis_binary import find_binary
from coordq.errors import CoordqError

HOST: Final = "127.0.0.1"
PORTS: Final = range(11_000, 21_000)
"""Five digits each, so that the proxy can replace one by another; below the ports that the kernel
assigns, even with the 10,000 that a Cluster adds for its own traffic."""
START_S: Final = 20.0
MASTER: Final = "chaos"
DOWN_AFTER_MS: Final = 1000
PERSISTENCE: Final = {
    "save": '""',
    "appendonly": "yes",
    "appendfsync": "always",
    "loglevel": "warning",
}
"""A server that is killed has everything on disk that it acknowledged."""
ADMIN_PASSWORD: Final = "chaos-admin"  # noqa: S105 - of a server on loopback that lives for one run
"""Of the default user in runs with passwords. The fleet does not know it."""
_RIGHTS: Final = ("on", "~*", "&*", "+@all")


class Server:
    """One redis-server with a folder and a port of its own, which it keeps over restarts."""

    def __init__(self, folder: Path, **settings: str) -> None:
        self.folder = folder
        self.port = 0
        self.settings = settings
        self.arguments: list[str] = []
        self._binary = find_binary().path
        self._process: subprocess.Popen[bytes] | None = None
        folder.mkdir()

    @property
    def url(self) -> str:
        """Its URL."""
        return f"redis://{HOST}:{self.port}/0"

    @property
    def is_running(self) -> bool:
        """Whether its process exists."""
        return self._process is not None and self._process.poll() is None

    @property
    def is_ready(self) -> bool:
        """Whether it answers, has loaded its data, and follows its master if it has one."""
        try:
            info = execute(self.port, "INFO")
            is_node = "cluster_enabled:1" in info
            is_in_cluster = not is_node or "state:ok" in execute(self.port, "CLUSTER", "INFO")
        except OSError, CoordqError:
            return False
        return is_in_cluster and "loading:0" in info and "master_link_status:down" not in info

    @property
    def is_primary(self) -> bool:
        """Whether it answers, and takes itself for a primary."""
        try:
            return "role:master" in execute(self.port, "INFO", "replication")
        except OSError, CoordqError:
            return False

    @property
    def log(self) -> str:
        """What all its processes have logged."""
        return (self.folder / "log").read_text(errors="replace")

    def start(self) -> None:
        """Starts it and waits until it answers, even if it is still loading. Raises CoordqError."""
        for port in [self.port] if self.port else random.sample(PORTS, 20):
            if self._started(port):
                self.port = port
                return
        raise CoordqError(f"redis-server did not start. It said:\n{self.log[-2000:]}")

    def _started(self, port: int) -> bool:
        words = [str(self._binary), str(self._write_conf(port)), *self.arguments]
        self._process = process_tree.spawn(words, output=self.folder / "log")
        deadline = clock.monotonic() + START_S
        while self.is_running and clock.monotonic() < deadline:
            with suppress(OSError, CoordqError):
                if f"process_id:{self._process.pid}\r\n" in execute(port, "INFO", "server"):
                    return True
            time.sleep(0.02)
        process_tree.end(self._process)
        return False

    def _write_conf(self, port: int) -> Path:
        conf = self.folder / "redis.conf"
        lines = {"port": str(port), "bind": HOST, "dir": str(self.folder)} | self.settings
        conf.write_text("".join(f"{name} {value}\n" for name, value in lines.items()))
        return conf

    def signal(self, number: signal.Signals) -> None:
        """Sends a signal to its process."""
        if self._process is not None:
            process_tree.signal_all([self._process.pid], number)

    def kill(self) -> None:
        """Kills it, as a power cut would."""
        if self._process is not None:
            process_tree.end(self._process)

    @property
    def pid(self) -> int:
        """The pid of its newest process, which may have ended."""
        assert self._process is not None, "it was not started"
        return self._process.pid


class Sentinel(Server):
    """Watches a master, alone. It writes what it learns to its configuration file."""

    def __init__(self, folder: Path, master: Server) -> None:
        super().__init__(folder)
        self.arguments = ["--sentinel"]
        self._master = master

    def _write_conf(self, port: int) -> Path:
        conf = self.folder / "sentinel.conf"
        conf.write_text(
            f"port {port}\nbind {HOST}\ndir {self.folder}\n"
            f"sentinel monitor {MASTER} {HOST} {self._master.port} 1\n"
            f"sentinel down-after-milliseconds {MASTER} {DOWN_AFTER_MS}\n"
            f"sentinel failover-timeout {MASTER} 4000\n"
        )
        return conf


class RedisSetup(Protocol):
    """What `SystemUnderTest` needs of Redis."""

    url: str
    """Its URL, without a proxy."""
    ports: list[int]
    """The ports that processes connect to; that of a Sentinel comes first."""
    servers: list[Server]
    """All servers, also a Sentinel."""

    def master(self) -> Server:
        """A server that takes writes, as far as is known."""

    def url_at(self, ports: list[int]) -> str:
        """The URL for a process whose proxies listen on `ports`."""

    def is_settled(self) -> bool:
        """Whether all servers have recovered from the last fault."""

    def count_failovers(self) -> int:
        """How often a replica was promoted."""

    def archive_writes(self) -> None:
        """Keeps the files that show what failovers lose. Call it several times a second."""

    def close(self) -> None:
        """Ends all servers."""


class SingleServer:
    """One server."""

    def __init__(self, folder: Path) -> None:
        self._server = Server(folder / "redis", **PERSISTENCE)
        self._server.start()
        self.url = self._server.url
        self.ports = [self._server.port]
        self.servers = [self._server]

    def master(self) -> Server:
        """The only server."""
        return self._server

    def url_at(self, ports: list[int]) -> str:
        """A plain URL."""
        return f"redis://{HOST}:{ports[0]}/0"

    def is_settled(self) -> bool:
        """Whether it answers, and has loaded its data."""
        return self._server.is_ready

    def count_failovers(self) -> int:
        """There are none."""
        return 0

    def archive_writes(self) -> None:
        """Does nothing, since no write may be lost."""

    def close(self) -> None:
        """Ends the server."""
        self._server.kill()


def require_password(servers: list[Server], file: PasswordFile) -> None:
    """From now on the servers accept only the fleet's user with its password, and the admin."""
    for server in servers:
        if isinstance(server, Sentinel):
            execute(server.port, "SENTINEL", "SET", MASTER, "auth-pass", ADMIN_PASSWORD)
        else:
            server.settings["masterauth"] = ADMIN_PASSWORD
            execute(server.port, "CONFIG", "SET", "masterauth", ADMIN_PASSWORD)
    for server in servers:
        server.settings["requirepass"] = ADMIN_PASSWORD
        execute(server.port, "ACL", "SETUSER", "default", "resetpass", f">{ADMIN_PASSWORD}")
    file.write("none")
    rotate_password(servers, file, "first-secret")


def rotate_password(servers: list[Server], file: PasswordFile, new: str) -> int:
    """Replaces the fleet's password, and kills its connections; returns how many.

    Raises AssertionError if the old password still works.
    """
    old = file.get_credentials()[1]
    killed = 0
    for server in servers:
        execute(server.port, "ACL", "SETUSER", USER, *_RIGHTS, f">{new}")
        server.settings["user"] = " ".join((USER, *_RIGHTS, f">{new}"))  # for its next start
    file.write(new)
    for server in servers:
        execute(server.port, "ACL", "SETUSER", USER, "resetpass", f">{new}")
        killed += int(execute(server.port, "CLIENT", "KILL", "USER", USER))
        with suppress(CoordqError):
            execute(server.port, "AUTH", USER, old)
            raise AssertionError(f"the server on port {server.port} accepts the old password")
    return killed


def execute(port: int, *words: str) -> Any:
    """Sends one command as the admin, on a connection of its own; returns text, or a list of texts.

    Raises OSError, and CoordqError when the answer is an error.
    """
    with socket.create_connection((HOST, port), timeout=2.0) as line:
        request = f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
        line.sendall(f"AUTH {ADMIN_PASSWORD}\r\n".encode())
        with line.makefile("rb") as answer:
            answer.readline()  # an error if the server has no password
            line.sendall(request.encode())  # Redis 7 does not answer a pipelined wrong AUTH
            return _read(answer)


def _read(answer: Any) -> Any:
    head = answer.readline().decode().strip()
    if not head:
        raise OSError("the server hung up")
    kind = head[0]
    value = head[1:]
    if kind == "-":
        raise CoordqError(value)
    if kind == "$":
        return None if value == "-1" else answer.read(int(value) + 2)[:-2].decode(errors="replace")
    if kind == "*":
        return [_read(answer) for _ in range(max(0, int(value)))]
    return value


def wait_until(condition: Callable[[], bool]) -> None:
    """Waits for servers that are starting. Raises CoordqError."""
    deadline = clock.monotonic() + START_S
    while clock.monotonic() < deadline:
        with suppress(OSError, CoordqError):
            if condition():
                return
        time.sleep(0.05)
    raise CoordqError("the Redis servers did not start.")
