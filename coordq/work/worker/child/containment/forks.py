"""Resets a process that a handler has forked, so that it does not act as a second worker.

The fork gets Python's default signal handlers, and exits when the handler returns. It also closes
the sockets through which other processes detect the worker's death.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
import weakref
from collections.abc import Collection
from contextlib import nullcontext
from typing import Final

from coordq.base.handler_state import blocking_call_hook, wait_observer
from coordq.work.worker.child.containment.process_exit import flush_output

is_fork = False
"""Whether this process is a fork that a handler has created.

If so, `exit_fork` is called when the handler ends.
"""
_sockets: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()


def close_in_forks(sock: socket.socket) -> None:
    """Closes a socket in forks and subprocesses, so its peer notices when this process ends."""
    sock.set_inheritable(False)
    _sockets.add(sock)


def install(signals: Collection[signal.Signals] = ()) -> None:
    """Registers the hooks that run around each later fork of this process.

    Args:
        signals: The signals that the worker handles. A fork gets their default handlers.
    """
    from pydantic_core import to_jsonable_python  # The worker's parent does not need it.

    # pydantic-core builds a table of types on first use, and holds a native lock meanwhile. Build
    # the table now, or a fork could inherit the lock from another handler and hang in `enqueue`.
    to_jsonable_python("")

    pid = os.getpid()
    forking = threading.local()

    def before() -> None:
        forking.from_worker = os.getpid() == pid
        flush_output()  # Otherwise the fork would write the buffered output again.
        # Block the signals until the fork has reset its signal handlers.
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def in_fork() -> None:
        global is_fork  # noqa: PLW0603 - it describes the process
        if forking.from_worker:
            # Unset the inherited wakeup descriptor, which would deliver the fork's signals to the
            # worker's event loop.
            signal.set_wakeup_fd(-1)
            for number in signals:
                default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
                signal.signal(number, default)
            # Close the fork's copies of the sockets by redirecting their descriptors to /dev/null.
            # `os.close` is not used, because a new file could then get a descriptor number that a
            # socket object still refers to.
            null = os.open(os.devnull, os.O_RDWR)
            for sock in _sockets:
                if sock.fileno() >= 0:
                    os.dup2(null, sock.fileno(), inheritable=False)
            os.close(null)
            # Remove the hooks that start other work while a handler blocks. In a fork, they would
            # start copies of the worker's queued handlers.
            blocking_call_hook.set(nullcontext)
            wait_observer.set(None)
            is_fork = True
        unblock()

    os.register_at_fork(before=before, after_in_parent=unblock, after_in_child=in_fork)
