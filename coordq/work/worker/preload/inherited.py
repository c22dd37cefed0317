"""Keeps forks from sharing what the application's import has opened or started.

A fork has the template's descriptors, but none of its threads. Two processes that use one
connection read each other's replies, and work for a missing thread waits for ever.
"""

from __future__ import annotations

import gc
import io
import logging
import os
import queue
import socket
import stat
import sys
import threading
import weakref
from collections import defaultdict
from contextlib import suppress
from typing import Any, Final

from coordq.base import features
from coordq.errors import invalid_agent

_FORK_SAFE_PACKAGES: Final = ("coordq.", "opentelemetry.", "sentry_sdk.")
"""These start their threads again in a fork."""
_WRITERS: Final = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_STDERR: Final = 2
_ADVICE: Final = "in a `before_worker_boot` hook or on first use, or run without --preload"

_log: Final = logging.getLogger("coordq.worker")


class _LiveObjects:
    """Finds the objects of a library, which keeps no list of them, without importing it."""

    def __init__(self) -> None:
        # By type, since `isinstance` would evaluate lazy objects such as Django's.
        self._by_type: defaultdict[int, list[Any]] = defaultdict(list)
        for found in gc.get_objects():
            self._by_type[id(type(found))].append(found)

    def of(self, class_path: str) -> list[Any]:
        """Returns the instances of a class and of its subclasses."""
        module, _, name = class_path.rpartition(".")
        base = getattr(sys.modules.get(module), name, None)
        groups = [group for group in self._by_type.values() if base in type(group[0]).__mro__]
        return [found for group in groups for found in group]


class InheritedState:
    """Prepares the template for forks, after the import.

    Args:
        own_threads: Those that ran before the import.

    Raises:
        InvalidInput: With the code invalid-agent, for a connection that no fork could use.
    """

    def __init__(self, own_threads: set[threading.Thread]) -> None:
        objects = _LiveObjects()
        if sentry := sys.modules.get("sentry_sdk"):
            sentry.flush()  # or each fork would send the import's events again
        _close_pools(objects)
        _refuse_bare_connections(objects)
        self._thread_pools = objects.of("concurrent.futures.thread.ThreadPoolExecutor")
        self._conditions = objects.of("threading.Condition")
        self._sentry_senders = objects.of("sentry_sdk.worker.BackgroundWorker")
        self._finalizers = objects.of("weakref.finalize")
        self._files = weakref.WeakSet(objects.of("io.FileIO"))
        listeners = objects.of("logging.handlers.QueueListener")
        self._log_listeners = list(filter(_listens_to_local_queue, listeners))
        self._warn_of_threads(own_threads)
        _warn_of_connections()
        for listener in self._log_listeners:
            listener.stop()
        self._writers = weakref.WeakSet(_writers())
        self.flush_files()

    def _warn_of_threads(self, own_threads: set[threading.Thread]) -> None:
        threads = set(threading.enumerate()) - own_threads
        threads -= {listener._thread for listener in self._log_listeners}
        for pool in self._thread_pools:
            threads -= pool._threads
        names = sorted(one.name for one in threads if not _is_fork_safe(one))
        if names:
            _log.warning(
                "the import has started threads that forked processes do not have: %s. "
                "If tasks need them, start them %s",
                ", ".join(names),
                _ADVICE,
            )

    def renew_in_fork(self) -> None:
        """Gives a new fork what it must not share with the others."""
        for fd in _connections():
            _disconnect(fd)
        for file in self._files:
            _reopen_for_reading(file)
        self._forget_threads()
        self.start_log_listeners()
        # Temporary folders and helper processes end with the template, not with its first fork.
        for finalizer in self._finalizers:
            finalizer.atexit = False
        if processes := sys.modules.get("multiprocessing.process"):
            processes._children.clear()
        if numpy_random := sys.modules.get("numpy.random"):
            numpy_random.seed()  # Python does this for `random`

    def _forget_threads(self) -> None:
        for condition in self._conditions:  # a queue would wake a missing thread, not its new one
            condition._waiters.clear()
        for pool in self._thread_pools:  # it would take its missing threads for idle ones
            pool._threads.clear()
            pool._idle_semaphore = threading.Semaphore(0)
            pool._work_queue = queue.SimpleQueue()
        for sender in self._sentry_senders:  # its flush would wait for what the template sends
            sender.__init__(sender._queue.maxsize)

    def start_log_listeners(self) -> None:
        """Starts the threads that write the application's log."""
        for listener in self._log_listeners:
            listener.start()

    def flush_files(self) -> None:
        """Writes what open files have buffered, which forks would otherwise repeat or lose."""
        for file in {*self._writers, *_writers()}:
            with suppress(OSError, ValueError):  # it is closed
                file.flush()


def _is_fork_safe(thread: threading.Thread) -> bool:
    target = getattr(thread, "_target", None)
    return str(getattr(target, "__module__", "")).startswith(_FORK_SAFE_PACKAGES)


def _writers() -> list[Any]:
    """Returns the buffered files, except those that `gc.freeze` has hidden."""
    return [found for found in gc.get_objects() if issubclass(type(found), _WRITERS)]


def _listens_to_local_queue(listener: Any) -> bool:
    return bool(listener._thread) and isinstance(listener.queue, queue.Queue | queue.SimpleQueue)


def _close_pools(objects: _LiveObjects) -> None:
    """Closes the connections that their libraries open again when they are needed."""
    if "django.db" in sys.modules:
        with features.loading:
            from coordq.integrations.django.database import close_connections_and_pools
        close_connections_and_pools()
    # SQLAlchemy's other pools may hold SQLite in memory, which exists only in its connection.
    queue_pools = objects.of("sqlalchemy.pool.QueuePool")
    for engine in objects.of("sqlalchemy.engine.Engine"):
        if engine.pool in queue_pools:
            engine.dispose(close=not engine.dialect.is_async)
    for pool in objects.of("redis.connection.ConnectionPool"):
        pool.disconnect()


def _refuse_bare_connections(objects: _LiveObjects) -> None:
    for class_path in ("psycopg.Connection", "psycopg2.extensions.connection"):
        if any(not connection.closed for connection in objects.of(class_path)):
            raise invalid_agent(
                f"the import leaves a {class_path} open, which forked processes cannot share. "
                f"Open it {_ADVICE}."
            )


def _warn_of_connections() -> None:
    if peers := sorted(set(_connections().values())):
        _log.warning(
            "the import has left connections open, which are closed in forked processes: %s. "
            "If their client does not reconnect by itself, open them %s",
            ", ".join(peers),
            _ADVICE,
        )


def _connections() -> dict[int, str]:
    """Returns the address of each connection to a server, by descriptor."""
    peers = {}
    for fd in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 - only the names are needed
        with suppress(OSError):  # it is closed, or not connected
            if fd > _STDERR and stat.S_ISSOCK(os.fstat(fd).st_mode) and (peer := _peer_of(fd)):
                peers[fd] = peer
    return peers


def _peer_of(fd: int) -> str:
    """Returns "" for a socket pair, and for datagrams, which several processes can send."""
    is_blocking = os.get_blocking(fd)
    with socket.socket(fileno=os.dup(fd)) as sock:
        os.set_blocking(fd, is_blocking)  # `socket.setdefaulttimeout` may have changed it
        peer = sock.getpeername() if sock.type == socket.SOCK_STREAM else ""
    return f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else os.fsdecode(peer)


def _disconnect(fd: int) -> None:
    """Makes it look as if the server had closed a connection, which clients are prepared for."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        os.dup2(ours.fileno(), fd, inheritable=False)


def _reopen_for_reading(file: io.FileIO) -> None:
    """Gives a file that is only read a position of its own, or a seek would move it for all."""
    with suppress(OSError, ValueError):  # it is closed or deleted
        fd = file.fileno()
        if fd <= _STDERR or file.writable() or not stat.S_ISREG(os.fstat(fd).st_mode):
            return
        path = f"/proc/self/fd/{fd}" if sys.platform == "linux" else str(file.name)
        with io.FileIO(path) as own:
            if os.path.sameopenfile(own.fileno(), fd):
                own.seek(file.tell())
                os.dup2(own.fileno(), fd, inheritable=False)
