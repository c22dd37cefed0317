"""Helpers for tests of the embedded server: client processes, and checks for leftovers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Self

import redis

import coordq
from coordq.engine.embedded import watchdog
from coordq.engine.embedded.server import ServerHandle
from tests.waiting import wait_until

ROOT = Path(coordq.__file__).parents[1]
RUNTIME_FILES = {
    watchdog.START,
    watchdog.CLIENTS,
    watchdog.SERVER,
    watchdog.SOCKET,
}

ATTACH = """
import sys
from pathlib import Path
from coordq.engine.embedded.server import attach
handle = attach(Path(sys.argv[1]))
print(handle.pid, flush=True)
sys.stdin.read()
"""

FORK = """
import os, sys
from pathlib import Path
from coordq.engine.embedded.server import attach
handle = attach(Path(sys.argv[1]))
if os.fork():
    handle.close()
    os._exit(0)
print(handle.pid, flush=True)
sys.stdin.read()
"""

ATTACH_AS_NOBODY = """
import os, sys
from pathlib import Path
from coordq.engine.embedded.server import attach
from coordq.errors import RedisUnreachable
if os.geteuid() == 0:
    os.setuid(65534)
try:
    attach(Path(sys.argv[1]))
except RedisUnreachable as error:
    assert error.code == "embedded-server-failed"
    print(error)
"""


ATTACH_WITH_SIGNALS_BLOCKED = (
    """
import signal
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGCHLD})
"""
    + ATTACH
)


class AttachedProcess:
    """Another process that attaches, prints the server's pid, and runs until stdin is closed."""

    def __init__(self, path: Path, script: str = ATTACH) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", script, path],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
        )

    def server(self) -> int:
        assert self.process.stdout is not None
        return int(self.process.stdout.readline())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()


def processes_of(path: Path) -> list[int]:
    """The watchdogs and servers that name `path` on their command line."""
    listed = subprocess.run(
        ["ps", "-axww", "-o", "pid=,stat=,args="], capture_output=True, text=True, check=True
    ).stdout
    rows = [line.split(None, 2) for line in listed.splitlines()]
    return [
        int(pid)
        for pid, state, args in rows
        if f"{path}" in args and "-c" not in args.split()[:3] and not state.startswith("Z")
    ]


def watchdog_of(path: Path, server: int) -> int:
    [found] = [pid for pid in processes_of(path) if pid != server]
    return found


def connect_to(handle: ServerHandle) -> redis.Redis:
    return redis.Redis(unix_socket_path=str(handle.socket))


def is_gone(path: Path) -> bool:
    return not processes_of(path) and not RUNTIME_FILES & {entry.name for entry in path.iterdir()}


def kill_server(handle: ServerHandle) -> None:
    os.kill(handle.pid, signal.SIGKILL)
    lock = str(handle.path / watchdog.SERVER)
    wait_until(lambda: not watchdog.is_locked(lock), what="the server is dead")


def is_stopping(path: Path) -> bool:
    """Whether `start.lock` is handle; without clients only the watchdog can hold it."""
    return watchdog.is_locked(str(path / watchdog.START))
