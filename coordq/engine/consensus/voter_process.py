"""Runs one voter: a Redis or Valkey server that syncs every write to disk and never evicts.

The server holds a lock on its directory, so no two use the same data. It shares a process group
with a shell that reads a pipe from the starting process. When that process ends, even by a kill,
the pipe closes and the shell ends the group. A voter may be killed at any time: it has synced
whatever it has answered.
"""

from __future__ import annotations

import ipaddress
import os
import shutil
import socket
import stat
import subprocess
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, Self

from coordq.clock import monotonic
from coordq.engine import embedded_data_dir as data_dir
from coordq.engine.embedded_watchdog import open_lock, try_lock
from coordq.engine.redis_binary import find_binary
from coordq.errors import InvalidSetting, VoterFailed, is_error

LOCK: Final = "voter.lock"
START_TIMEOUT_S: Final = 120.0
_STOP_TIMEOUT_S: Final = 10.0
_LOCK_TIMEOUT_S: Final = 1.0
_PAUSE_S: Final = 0.005
_READY: Final = b"Ready to accept connections"
_DAMAGED: Final = ("-check-aof", "Error reading the RDB", "RDB CRC error")
_FREE_BYTES_MIN: Final = 1024 * 1024
_REPLY_LIMIT: Final = "client-output-buffer-limit pubsub 512mb 0 0\n"
"""A client that watches counts as a subscriber, and may await 128 replies of 2 MiB."""
_WATCHDOG: Final = ("/bin/sh", "-c", "trap '' HUP INT TERM; read -r line; kill -s KILL 0")
_FIRST_DATA_FILES: Final = ("appendonlydir/appendonly.aof.1.incr.aof", "appendonly.aof")
_TLS_SETTINGS: Final = {
    "ssl_ca_certs": "tls-ca-cert-file",
    "ssl_certfile": "tls-cert-file",
    "ssl_keyfile": "tls-key-file",
}


class VoterProcess:
    """The server of one voter. It runs from `start` until `stop`, or until this process ends.

    directory: for its data; made if it is missing. host, port: where it listens. password: needed
    unless the host is a loopback address. tls_files: as in a StoreURL; with them it takes only
    TLS connections of clients that have a certificate.
    """

    def __init__(
        self,
        directory: Path,
        *,
        port: int,
        host: str = "127.0.0.1",
        password: str = "",
        tls_files: Mapping[str, str] | None = None,
    ) -> None:
        self.directory = Path(os.path.realpath(directory))
        self.host, self.port = host, port
        self._password = password
        self._tls_files = tls_files or {}
        self._server: subprocess.Popen[bytes] | None = None
        self._running = ExitStack()
        self._log_from = 0

    @property
    def pid(self) -> int:
        """The process of the server that was started last."""
        assert self._server is not None
        return self._server.pid

    @property
    def is_running(self) -> bool:
        """Whether the server was started and has not ended."""
        return self._server is not None and self._server.poll() is None

    @property
    def is_empty(self) -> bool:
        """Whether the running server has never stored anything, and so has no identity."""
        files = (self.directory / name for name in _FIRST_DATA_FILES)
        return any(file.exists() and not file.stat().st_size for file in files)

    def start(self) -> None:
        """Starts the server, and waits until it has loaded its data.

        Raises InvalidSetting for a public address without a password, and VoterFailed.
        """
        configuration = self._configuration()
        try:
            with ExitStack() as running:
                self._prepare_directory()
                binary = find_binary(at_least=data_dir.oldest_usable(self.directory))
                self._spawn(binary.path, configuration, running)
                self._wait_until_ready()
                data_dir.record_version(self.directory, binary.version)
                self._running.push(running.pop_all())
        except OSError as error:
            if is_error(error, "embedded-server-failed"):
                raise self._failed(f"has no server program: {error}") from error
            raise self._failed(f"cannot start: {error}. Correct that and try again.") from error

    def stop(self) -> None:
        """Asks the server to end, and kills it after ten seconds. Stopping twice is fine."""
        with self._running, suppress(subprocess.TimeoutExpired):
            if self._server is not None:
                self._server.terminate()
                self._server.wait(_STOP_TIMEOUT_S)

    def kill(self) -> None:
        """Ends the server at once, as a crash does."""
        self._running.close()

    def check_running(self) -> None:
        """Raises VoterFailed, with the last output of the server, if it has ended."""
        if not self.is_running:
            output = data_dir.last_words(self.directory, self._log_from) or "nothing"
            if any(sign in output for sign in _DAMAGED):
                raise self._failed(
                    f"has a damaged data file. Do not repair it, whatever {data_dir.LOG} advises: "
                    "the voter would keep its identity and forget votes. Start it with an empty "
                    "directory, and add it again with `coordq consensus replace`."
                )
            raise self._failed(
                f"has ended. Its last output: {output.rstrip('.')}. "
                f"Read {data_dir.LOG} there, and start it again with the same directory."
            )

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _configuration(self) -> bytes:
        """Returns the settings. They go through stdin, because other users can read arguments."""
        settings = {
            "bind": self._bind_address(),
            "port": str(self.port),
            "requirepass": self._password,
            "dir": str(self.directory),
            "appendonly": "yes",
            "appendfsync": "always",
            "no-appendfsync-on-rewrite": "no",
            "aof-load-truncated": "yes",  # a write that a crash cut short was never answered
            "save": "",
            "maxmemory-policy": "noeviction",
        }
        for name, path in self._tls_files.items():
            settings[_TLS_SETTINGS[name]] = str(Path(path).absolute())
        if self._tls_files:
            settings |= {"port": "0", "tls-port": str(self.port)}
        lines = "".join(f"{name} {_quote(value)}\n" for name, value in settings.items())
        return (lines + _REPLY_LIMIT).encode()

    def _bind_address(self) -> str:
        try:
            found = socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
        except OSError as error:
            raise InvalidSetting(
                f"A voter cannot listen on {self.host!r}: {error.strerror}. Give an address of "
                "this machine."
            ) from error
        address = str(min(found)[4][0])  # IPv4 first
        if not (self._password or self._tls_files or ipaddress.ip_address(address).is_loopback):
            raise InvalidSetting(
                f"A voter on {self.host} needs a password, or anybody who reaches it could change "
                "decisions. Set COORDQ_CONSENSUS_PASSWORD, the same for all voters and clients."
            )
        return address

    def _prepare_directory(self) -> None:
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        status = self.directory.stat()
        if status.st_uid != os.geteuid():
            raise self._failed("needs a directory that belongs to this user. Give another one.")
        names = {entry.name for entry in self.directory.iterdir()} - {"lost+found"}
        if names and LOCK not in names:
            raise self._failed("found files that are not a voter's. Give an empty directory.")
        if shutil.disk_usage(self.directory).free < _FREE_BYTES_MIN:  # it could not even log that
            raise self._failed("has a full disk. Make room, but delete none of its data files.")
        if status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            self.directory.chmod(0o700)

    def _spawn(self, program: Path, configuration: bytes, running: ExitStack) -> None:
        with ExitStack() as files:
            lock = open_lock(str(self.directory / LOCK))
            files.callback(os.close, lock)
            deadline = monotonic() + _LOCK_TIMEOUT_S  # a killed server takes a moment to end
            while not try_lock(lock):
                if monotonic() > deadline:
                    raise self._failed("is already running. Stop it, or give another directory.")
                time.sleep(_PAUSE_S)
            log, self._log_from = data_dir.open_log(self.directory)
            files.callback(os.close, log)
            watchdog = subprocess.Popen(
                _WATCHDOG, stdin=subprocess.PIPE, stdout=log, stderr=log, process_group=0
            )
            running.callback(watchdog.communicate, b"\n")
            self._server = server = subprocess.Popen(
                [program, "-"],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                pass_fds=[lock],
                process_group=watchdog.pid,
                umask=0o077,
            )
            running.callback(server.wait)
            running.callback(server.kill)
        assert server.stdin is not None
        with suppress(BrokenPipeError), server.stdin:
            server.stdin.write(configuration)

    def _wait_until_ready(self) -> None:
        """Reads the log: an answer on the port could come from another server."""
        deadline = monotonic() + START_TIMEOUT_S
        with (self.directory / data_dir.LOG).open("rb") as log:
            log.seek(self._log_from)
            output = b""
            while _READY not in (output := output + log.read()):
                self.check_running()
                if monotonic() > deadline:
                    raise self._failed(f"is not ready in time. Read {data_dir.LOG} there.")
                time.sleep(_PAUSE_S)

    def _failed(self, what: str) -> VoterFailed:
        return VoterFailed(f"The voter in {self.directory} {what}", path=str(self.directory))


def _quote(value: str) -> str:
    """Quotes any text for a Redis configuration."""
    characters = os.fsencode(value).decode("latin-1")
    escaped = (c if " " <= c <= "~" and c not in '"\\' else f"\\x{ord(c):02x}" for c in characters)
    return f'"{"".join(escaped)}"'
