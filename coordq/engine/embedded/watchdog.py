"""A separate process that stops the embedded server when it has no clients left.

Processes coordinate through three flocks in the data directory. Unlike a PID file, a flock cannot
go stale, because the kernel releases it when its process ends.

- `start.lock` is held briefly and exclusively by the process that starts or stops the server.
- `clients.lock` is shared by all open `ServerHandle` objects, including copies in forked processes.
- `server.lock` is held exclusively by the server, which inherits it at exec.

The watchdog blocks until nobody holds `clients.lock`. It waits a moment longer, in case a shell
script is about to run another coordq command. Then it takes `start.lock`, stops the server, and
removes the socket and lock files.

The watchdog is the server's parent process, so the server's PID cannot be reused unnoticed. On
Linux, the server gets SIGTERM if the watchdog is killed.

This file is run as a script with `python -I -S`, so it must import only the standard library.
"""

from __future__ import annotations

import _thread
import contextlib
import fcntl
import os
import signal
import sys
import time

TYPE_CHECKING = False
# Avoid importing `typing` at run time, which would use another megabyte of memory.
if TYPE_CHECKING:
    from typing import NoReturn

START = "start.lock"
CLIENTS = "clients.lock"
SERVER = "server.lock"
SOCKET = "redis.sock"

LINGER_S = 1.0
PAUSE_S = 0.01
BUSY = 3
"""Exit code: another server holds `server.lock`."""

_BUSY_TRIES = 100
_STOP_TIMEOUT_S = 10
_PARENT_DEATH_SIGNAL = 1  # This is PR_SET_PDEATHSIG in Linux's prctl(2).


def try_start_lock(directory: str) -> int | None:
    """Locks `start.lock` and returns its descriptor, or None if another process holds the lock.

    Also returns None if the file was deleted between opening and locking it, which happens when the
    server stops. A lock on a deleted file would not keep other processes out.
    """
    path = os.path.join(directory, START)  # noqa: PTH118 - pathlib costs the watchdog a megabyte
    descriptor = open_lock(path)
    if try_lock(descriptor) and _is_current(descriptor, path):
        return descriptor
    os.close(descriptor)
    return None


def unlock(descriptor: int) -> None:
    """Releases a lock, even if a process that was forked meanwhile has a copy of it."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)


def open_lock(path: str) -> int:
    """Returns a descriptor of the lock file, which is created if it is missing."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def try_lock(descriptor: int) -> bool:
    """Locks exclusively if nobody else holds the lock; never waits."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def is_locked(path: str) -> bool:
    """Returns whether a process holds the lock exclusively.

    The check uses a shared lock, so concurrent checks do not affect each other.
    """
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return True
    unlock(descriptor)
    return False


def _is_current(descriptor: int, path: str) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(descriptor), os.stat(path))  # noqa: PTH116
    return False


# -- The watchdog process --------------------------------------------------------------------------


def main(directory: str, socket: str, command: list[str]) -> int:
    """Takes `server.lock`, then starts watchdog and server. Returns an exit code."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If inherited as ignored, waitpid would fail.
    os.umask(0o077)
    os.chdir("/")
    lock = _server_lock(directory)
    if lock is None:
        return BUSY
    if os.fork() == 0:
        try:
            _Watchdog(directory, socket, _start_server(command, lock)).keep()
        except OSError as error:
            _log_error("watchdog", error)
        finally:
            os._exit(1)
    return 0


def _server_lock(directory: str) -> int | None:
    """Takes `server.lock` and returns its descriptor, or None if another server holds the lock.

    This tries several times, because an `is_locked` check in another process also holds the lock
    briefly.
    """
    lock = open_lock(os.path.join(directory, SERVER))  # noqa: PTH118
    for _ in range(_BUSY_TRIES):
        if try_lock(lock):
            return lock
        time.sleep(PAUSE_S)
    return None


def _start_server(command: list[str], lock: int) -> int:
    """Starts the server and returns its PID.

    The server process inherits `lock`, and writes its PID into the lock file.
    """
    watchdog_pid = os.getpid()
    pid = os.fork()
    if pid == 0:
        try:
            os.set_inheritable(lock, True)  # noqa: FBT003 - the name says what is set
            os.ftruncate(lock, 0)
            os.write(lock, b"%d\n" % os.getpid())
            _end_with(watchdog_pid)
            os.execv(command[0], command)  # noqa: S606 - a fixed list of arguments
        except OSError as error:
            _log_error(command[0], error)
        finally:
            os._exit(1)
    os.close(lock)
    return pid


def _log_error(name: str, error: OSError) -> None:
    """Writes to the server's log, which is our standard error."""
    sys.stderr.write(f"{name}: {error.strerror}\n")
    sys.stderr.flush()


def _end_with(watchdog_pid: int) -> None:
    """Asks the kernel to send this process SIGTERM when its watchdog exits (Linux only)."""
    if sys.platform == "linux":
        with contextlib.suppress(ImportError, OSError, AttributeError):
            # Import ctypes only in the forked child that becomes the server, so that the watchdog
            # process does not spend memory on it.
            import ctypes

            ctypes.CDLL(None).prctl(_PARENT_DEATH_SIGNAL, signal.SIGTERM)
            if os.getppid() != watchdog_pid:
                os._exit(1)


class _Watchdog:
    """Watches for the last client to leave and for the server to exit, using blocking calls."""

    def __init__(self, directory: str, socket: str, server: int) -> None:
        self.directory = directory
        self.socket = socket
        self.server = server
        self.clients = open_lock(self._file(CLIENTS))
        # This lock serves as an event: it is released when the server has exited.
        self.ended = _thread.allocate_lock()
        self.ended.acquire()
        _thread.start_new_thread(self._wait_for_server, ())

    def keep(self) -> None:
        """Waits until the server has no clients, then stops the server and exits."""
        while True:
            self._until_unused()
            start = self._start_lock()
            # Stop the server if its directory is gone, or if it still has no clients.
            if start is None or try_lock(self.clients):
                self._stop()
                self._clean_up_and_exit()
            unlock(start)

    def _wait_for_server(self) -> None:
        """Waits for the server to exit, then ends this watchdog if another server takes over.

        After a crash, a client may start a new server, which has its own watchdog.
        """
        os.waitpid(self.server, 0)
        self.ended.release()
        while not self._is_taken_over():
            time.sleep(LINGER_S)
        os._exit(0)

    def _is_taken_over(self) -> bool:
        """Returns whether another server is running in this directory.

        If `server.lock` is held, that normally means that a server is running. Just after startup,
        however, the holder may be the process that forked this watchdog. So the lock is checked a
        second time, after a pause.
        """
        if not is_locked(self._file(SERVER)):
            return False
        time.sleep(LINGER_S)
        return is_locked(self._file(SERVER))

    def _until_unused(self) -> None:
        """Waits until there is no client, and none has joined for `LINGER_S`."""
        while True:
            fcntl.flock(self.clients, fcntl.LOCK_EX)
            fcntl.flock(self.clients, fcntl.LOCK_UN)
            last_joined = os.fstat(self.clients).st_mtime_ns
            time.sleep(LINGER_S)
            if os.fstat(self.clients).st_mtime_ns == last_joined:
                return

    def _start_lock(self) -> int | None:
        """Waits for `start.lock` and returns its descriptor, or None if the directory is gone."""
        while True:
            try:
                descriptor = try_start_lock(self.directory)
            except OSError:
                return None
            if descriptor is not None:
                return descriptor
            time.sleep(PAUSE_S)

    def _stop(self) -> None:
        """Asks the server to write its data and exit; kills it if that takes too long."""
        for _ in range(_STOP_TIMEOUT_S):
            self._signal(signal.SIGTERM)
            if self.ended.acquire(timeout=1):
                return
        self._signal(signal.SIGKILL)
        self.ended.acquire(timeout=_STOP_TIMEOUT_S)

    def _signal(self, number: int) -> None:
        if self.ended.locked():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.server, number)

    def _clean_up_and_exit(self) -> NoReturn:
        """Removes the socket and lock files, unless another server is using them, and exits.

        The caller must hold `start.lock`.
        """
        with contextlib.suppress(OSError):
            if not is_locked(self._file(SERVER)):
                self._remove_files()
        os._exit(0)

    def _remove_files(self) -> None:
        """Removes the socket and lock files.

        `start.lock` is removed last, so that no other process can start a server until the other
        files are gone.
        """
        folder = os.path.dirname(self.socket)  # noqa: PTH120
        for path in (self.socket, *map(self._file, (SOCKET, CLIENTS, SERVER))):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)  # noqa: PTH108
        if folder != self.directory:
            with contextlib.suppress(OSError):
                os.rmdir(folder)  # noqa: PTH106
        os.unlink(self._file(START))  # noqa: PTH108

    def _file(self, name: str) -> str:
        return os.path.join(self.directory, name)  # noqa: PTH118


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2], sys.argv[3:]))
