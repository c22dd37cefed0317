"""Starts an embedded server, and the watchdog that will stop it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from coordq.engine.embedded import data_dir, watchdog
from coordq.engine.embedded.redis_binary import (
    RedisBinary,
    find_binary,
    format_version,
    server_failed,
)
from coordq.errors import RedisUnreachable

_READY: Final = "eady to accept connections"


@dataclass(frozen=True, slots=True)
class StartingServer:
    """A server that was started just now."""

    directory: Path
    binary: RedisBinary
    log_from: int
    """The offset of its first line in the log."""

    def was_ready(self) -> bool:
        """Whether it was ready before it ended: then it was killed, and can be started again."""
        return _READY in data_dir.last_words(self.directory, self.log_from)

    def died(self) -> RedisUnreachable:
        """The error for a server that ended instead of starting."""
        log = self.directory / data_dir.LOG
        output = data_dir.last_words(self.directory, self.log_from) or "nothing"
        return server_failed(
            f"the embedded server in {self.directory} ended right after its start "
            f"({self.binary.path}, {format_version(self.binary.version)}). "
            f"Its last output: {output}. Its log: {log}. "
            "Solve the problem that it reports, or move the directory away to begin with an empty "
            "server.",
            path=self.directory,
            log=log,
        )


def start(directory: Path, socket: Path) -> StartingServer | None:
    """Start watchdog and server, while `start.lock` is held. None if another server was quicker.

    On return the server holds `server.lock`, but does not answer yet.
    """
    binary = find_binary(at_least=data_dir.oldest_usable(directory))
    log, log_from = data_dir.open_log(directory)
    try:
        exit_code = subprocess.run(
            [*_watchdog_command(), directory, socket, *_server_command(binary, directory, socket)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            check=False,
        ).returncode
    finally:
        os.close(log)
    starting = StartingServer(directory, binary, log_from)
    if exit_code not in {0, watchdog.BUSY}:
        raise starting.died()
    return starting if exit_code == 0 else None


def _watchdog_command() -> list[str]:
    """By path and without site-packages, so that it starts quickly and stays small."""
    return [_find_python(), "-I", "-S", watchdog.__file__]


def _find_python() -> str:
    """The interpreter. Inside a host such as uWSGI, `sys.executable` is the host."""
    if "py" in Path(sys.executable or "").name.lower():
        return sys.executable
    in_prefix = Path(sys.prefix, "bin", "python3")
    found = str(in_prefix) if in_prefix.exists() else shutil.which("python3")
    if found is None:
        raise server_failed("no Python interpreter found to watch over the embedded server")
    return found


def _server_command(binary: RedisBinary, directory: Path, socket: Path) -> list[str | Path]:
    settings: dict[str, str | Path] = {
        "port": "0",
        "unixsocket": socket,
        "unixsocketperm": "700",
        "dir": directory,
        "logfile": directory / data_dir.LOG,
        "loglevel": "notice",
        "appendonly": "yes",
        "appendfsync": "everysec",
        "aof-load-truncated": "yes",
        "save": "",
        "maxmemory-policy": "noeviction",
        "daemonize": "no",
    }
    pairs = ((f"--{name}", value) for name, value in settings.items())
    return [binary.path, *(part for pair in pairs for part in pair)]
