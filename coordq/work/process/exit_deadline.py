"""Ends a process whose orderly shutdown does not finish.

An orderly shutdown needs the event loop, which may be blocked by a handler, an import, or a write
to a full log pipe. So TERM and the death of the parent also set a deadline that needs no loop. At
the deadline the process exits with code 1. It logs nothing then, because logging may be what is
blocked.
"""

from __future__ import annotations

import faulthandler
import fcntl
import math
import os
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from functools import cache
from types import FrameType
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks

PARENT_CHECK_S: Final = 0.5
_PR_SET_PDEATHSIG: Final = 1

_deadline = math.inf


def set_on_signal(number: signal.Signals, limit_s: float) -> None:
    """Exits at most `limit_s` after a signal. Call it after the loop's `add_signal_handler`."""
    previous = signal.getsignal(number)
    _null_device()  # Open it now, because the process may run out of file descriptors.

    def handle(received: int, frame: FrameType | None) -> None:
        set_after(limit_s)
        if callable(previous):
            previous(received, frame)

    signal.signal(number, handle)


def set_on_parent_exit(parent_pid: int, limit_s: float) -> None:
    """Exits about `limit_s` after the parent process has died."""
    _null_device()

    def watch() -> None:
        while os.getppid() == parent_pid:
            time.sleep(PARENT_CHECK_S)
        set_after(limit_s)

    BackgroundTasks.start_thread(watch)
    set_alarm_on_parent_exit()


def set_on_peer_exit(sock: socket.socket, limit_s: float) -> None:
    """Exits about `limit_s` after the peer closes a socket. The peer must send no data.

    This ties a forked process's lifetime to a process that is not its parent.

    A thread watches the socket, but cannot run while C code holds the GIL. So on Linux, the kernel
    also sends SIGUSR2 when the socket closes. The signal handler from `set_alarm_on_parent_exit`,
    which the fork has inherited, then ends the process.
    """

    def watch() -> None:
        # Wait with `poll` instead of `recv`. The `fcntl` calls below ask the kernel to send SIGUSR2
        # when the socket closes, but the kernel skips that signal while a thread is blocked in
        # `recv`.
        poller = select.poll()
        poller.register(sock, select.POLLIN)
        poller.poll()
        set_after(limit_s)

    BackgroundTasks.start_thread(watch)
    if sys.platform == "linux":
        fcntl.fcntl(sock, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(sock, fcntl.F_SETSIG, signal.SIGUSR2)
        fcntl.fcntl(sock, fcntl.F_SETFL, os.O_ASYNC)


def cancel() -> None:
    """Removes the deadline, because the shutdown has finished."""
    global _deadline  # noqa: PLW0603 - a process has one deadline
    if _deadline < math.inf:
        _deadline = math.inf
        faulthandler.cancel_dump_traceback_later()


def set_after(limit_s: float) -> None:
    """Exits the process after `limit_s`, unless an earlier deadline is already set.

    This uses faulthandler's timer, which fires even if another thread holds the GIL.
    """
    global _deadline  # noqa: PLW0603 - a process has one deadline
    deadline = clock.monotonic() + limit_s
    if deadline < _deadline:
        _deadline = deadline
        faulthandler.dump_traceback_later(limit_s, file=_null_device(), exit=True)


def set_alarm_on_parent_exit() -> None:
    """Ends this process after its parent dies, even if C code is holding the GIL.

    1. The kernel sends SIGUSR2, which is signal number 12, when the parent dies.
    2. The signal's handler is the C library's `alarm`, so this calls `alarm(12)` without the GIL.
    3. SIGALRM ends the process 12 seconds later.

    The delay gives a healthy process time to release its claims, which SIGKILL would not.
    """
    if sys.platform == "linux":
        with suppress(ImportError, OSError):  # Python may lack ctypes or be statically linked.
            import ctypes

            libc = ctypes.CDLL(None)
            libc.signal(signal.SIGUSR2, libc.alarm)
            libc.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGUSR2))


@cache
def _null_device() -> int:
    return os.open(os.devnull, os.O_WRONLY)
