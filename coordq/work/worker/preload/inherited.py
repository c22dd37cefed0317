"""Makes the connections, files and pools that the application creates at import safe to fork.

With `--preload`, a *template process* imports the application once, and the worker's child
processes are forked from that template.

A fork has the template's descriptors, but none of its threads. Without this module, forks that
share a connection would read each other's replies, and work handed to a missing thread would never
run.
"""

from __future__ import annotations

import gc
import io
import logging
import os
import queue
import selectors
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
"""Packages that restart their own threads after a fork."""
_WRITERS: Final = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_STDERR: Final = 2
_ADVICE: Final = "in a `before_worker_boot` hook or on first use, or run without --preload"

_log: Final = logging.getLogger("coordq.worker")


class _LiveObjects:
    """Finds a class's instances through the garbage collector, without importing the class."""

    def __init__(self) -> None:
        # Index the objects by `type()`, so that `of` needs no `isinstance`. Calling `isinstance` on
        # a lazy proxy, such as Django's, would force the proxy to load its object.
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
    """Prepares the current process for forking, after it has imported the application.

    Args:
        own_threads: The threads that were running before the import.

    Raises:
        InvalidInput: With the code invalid-agent, for a connection or helper process that no fork
            could use.
    """

    def __init__(self, own_threads: set[threading.Thread]) -> None:
        objects = _LiveObjects()
        if sentry := sys.modules.get("sentry_sdk"):
            sentry.flush()  # Otherwise each fork would resend the events from the import.
        _close_pools(objects)
        _reject_unpooled_connections(objects)
        process_pools = objects.of("concurrent.futures.process.ProcessPoolExecutor")
        self._process_pools = [pool for pool in process_pools if not pool._shutdown_thread]
        _reject_helper_processes(objects, self._process_pools)
        loops = objects.of("asyncio.selector_events.BaseSelectorEventLoop")
        self._loops = [loop for loop in loops if not loop.is_closed() and not loop.is_running()]
        for loop in self._loops:
            _switch_to_poll(loop)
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
        """Resets the connections, files, pools and event loops that a new fork has inherited."""
        for fd in _connections():
            # Replace a connection with a closed socket. To the client library it looks as if the
            # server had disconnected, which libraries already handle.
            ours, theirs = socket.socketpair()
            with ours, theirs:
                os.dup2(ours.fileno(), fd, inheritable=False)
        for file in self._files:
            _reopen_for_reading(file)
        self._forget_threads()
        for pool in self._process_pools:
            _renew_process_pool(pool)
        # Give each inherited event loop a new wake-up pipe. If the forks shared the pipe, they
        # could consume each other's wake-ups.
        for loop in self._loops:
            loop._close_self_pipe()
            loop._make_self_pipe()
        self.start_log_listeners()
        # Disable the inherited clean-up at exit. It would remove the temporary folders and helper
        # processes that were created before the fork, which other forks still use.
        for finalizer in self._finalizers:
            finalizer.atexit = False
        if processes := sys.modules.get("multiprocessing.process"):
            processes._children.clear()
        if numpy_random := sys.modules.get("numpy.random"):
            numpy_random.seed()  # Python reseeds `random` after a fork, but NumPy does not.

    def _forget_threads(self) -> None:
        # Forget the waiting threads, which do not exist in the fork. Otherwise a `queue.Queue`
        # would notify one of them instead of a live thread.
        for condition in self._conditions:
            condition._waiters.clear()
        # Clear each pool's list of threads, because threads do not survive a fork. Otherwise the
        # pool would count the missing threads as idle, and start no new ones.
        for pool in self._thread_pools:
            pool._threads.clear()
            pool._idle_semaphore = threading.Semaphore(0)
            pool._work_queue = queue.SimpleQueue()
        # Empty Sentry's send queue. The thread that would send the inherited events does not exist
        # in this fork, so a flush would wait for them in vain.
        for sender in self._sentry_senders:
            sender.__init__(sender._queue.maxsize)

    def start_log_listeners(self) -> None:
        """Starts the threads that write the application's log."""
        for listener in self._log_listeners:
            listener.start()

    def flush_files(self) -> None:
        """Flushes all open files, whose buffered data forks would otherwise duplicate or lose."""
        for file in {*self._writers, *_writers()}:
            with suppress(OSError, ValueError):  # The file may be closed.
                file.flush()


def _is_fork_safe(thread: threading.Thread) -> bool:
    target = getattr(thread, "_target", None)
    return str(getattr(target, "__module__", "")).startswith(_FORK_SAFE_PACKAGES)


def _writers() -> list[Any]:
    """Returns the buffered file objects for writing, except those created before `gc.freeze()`."""
    return [found for found in gc.get_objects() if issubclass(type(found), _WRITERS)]


def _listens_to_local_queue(listener: Any) -> bool:
    return bool(listener._thread) and isinstance(listener.queue, queue.Queue | queue.SimpleQueue)


def _close_pools(objects: _LiveObjects) -> None:
    """Closes the Django, SQLAlchemy and redis-py connections, which reconnect on demand."""
    if "django.db" in sys.modules:
        with features.loading:
            from coordq.integrations.django.database import close_connections_and_pools
        close_connections_and_pools()
    # Close only QueuePools. Other pools may hold an in-memory SQLite database, which would be lost.
    queue_pools = objects.of("sqlalchemy.pool.QueuePool")
    for engine in objects.of("sqlalchemy.engine.Engine"):
        if engine.pool in queue_pools:
            engine.dispose(close=not engine.dialect.is_async)
    for pool in objects.of("redis.connection.ConnectionPool"):
        pool.disconnect()


def _reject_unpooled_connections(objects: _LiveObjects) -> None:
    for class_path in ("psycopg.Connection", "psycopg2.extensions.connection"):
        if any(not connection.closed for connection in objects.of(class_path)):
            raise invalid_agent(
                f"the import leaves a {class_path} open, which forked processes cannot share. "
                f"Open it {_ADVICE}."
            )


def _reject_helper_processes(objects: _LiveObjects, process_pools: list[Any]) -> None:
    """Raises InvalidInput if the import started a process that replies through a pipe.

    All forks would share the pipe, and could read each other's replies.
    """
    helpers = [f"a {type(pool).__name__}" for pool in process_pools if pool._processes]
    running = [pool for pool in objects.of("multiprocessing.pool.Pool") if pool._state == "RUN"]
    helpers += [f"a {type(pool).__name__} of multiprocessing" for pool in running]
    for process in objects.of("subprocess.Popen"):
        is_two_way = all(pipe and not pipe.closed for pipe in (process.stdin, process.stdout))
        if is_two_way and process.poll() is None:
            words = process.args if isinstance(process.args, list | tuple) else [process.args]
            # Omit the program's arguments, which may contain secrets.
            program = os.fsdecode(words[0]).split()[0]
            helpers.append(f"the program {program} with pipes")
    if helpers:
        raise invalid_agent(
            f"the import has started {helpers[0]}, which forked processes cannot share. "
            f"Start it {_ADVICE}."
        )


def _renew_process_pool(pool: Any) -> None:
    """Gives an unused process pool new queues, so that forks do not get each other's results."""
    sys.modules["concurrent.futures.process"].ProcessPoolExecutor.__init__(
        pool,
        pool._max_workers,
        pool._mp_context,
        pool._initializer,
        pool._initargs,
        max_tasks_per_child=pool._max_tasks_per_child,
    )


def _switch_to_poll(loop: Any) -> None:
    """Switches an event loop's selector to poll(), which is safe to use after a fork.

    An epoll instance would be shared by all forks, and a kqueue is not inherited at all.
    """
    with loop._selector as old:
        loop._selector = selectors.PollSelector()
        for key in old.get_map().values():
            loop._selector.register(key.fileobj, key.events, key.data)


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
        with suppress(OSError):  # The descriptor may be closed or not connected.
            if fd > _STDERR and stat.S_ISSOCK(os.fstat(fd).st_mode) and (peer := _peer_of(fd)):
                peers[fd] = peer
    return peers


def _peer_of(fd: int) -> str:
    """Returns a socket's peer address, or "" for a socket pair or a datagram socket."""
    is_blocking = os.get_blocking(fd)
    with socket.socket(fileno=os.dup(fd)) as sock:
        # Restore the blocking mode, which `socket()` changes if a default timeout is set.
        os.set_blocking(fd, is_blocking)
        peer = sock.getpeername() if sock.type == socket.SOCK_STREAM else ""
    return f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else os.fsdecode(peer)


def _reopen_for_reading(file: io.FileIO) -> None:
    """Reopens a read-only file, so that forks do not share its file position."""
    with suppress(OSError, ValueError):  # The file may be closed or deleted.
        fd = file.fileno()
        if fd <= _STDERR or file.writable() or not stat.S_ISREG(os.fstat(fd).st_mode):
            return
        path = f"/proc/self/fd/{fd}" if sys.platform == "linux" else str(file.name)
        with io.FileIO(path) as own:
            if os.path.sameopenfile(own.fileno(), fd):
                own.seek(file.tell())
                os.dup2(own.fileno(), fd, inheritable=False)
