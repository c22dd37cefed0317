"""Ends a process whose orderly shutdown does not finish.

An orderly shutdown needs the event loop, which may be blocked: by a handler, an import, or a log
that nobody reads. So TERM and the death of the parent also set a deadline that needs no loop. At
the deadline the process exits with code 1. It logs nothing then, because the log may be the cause.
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
    _null_device()  # now: later there may be no file descriptor left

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
    """Exits about `limit_s` after the other end of a socket, which sends nothing, was closed.

    This is for a fork that works for another process than its parent. It has inherited the handler
    of `set_alarm_on_parent_exit`, but here the socket's end sends the signal.
    """

    def watch() -> None:
        poller = select.poll()  # during a `recv`, the kernel would send no signal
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
    """Sets the deadline, unless there is an earlier one. faulthandler's timer needs no GIL."""
    global _deadline  # noqa: PLW0603 - a process has one deadline
    deadline = clock.monotonic() + limit_s
    if deadline < _deadline:
        _deadline = deadline
        faulthandler.dump_traceback_later(limit_s, file=_null_device(), exit=True)


def set_alarm_on_parent_exit() -> None:
    """Ends an orphan also while C code holds the GIL, so that no Python code can run.

    The kernel sends USR2 when the parent dies. Its handler is the C library's `alarm`, which takes
    the signal's number for seconds: 12 s later ALRM ends the process. KILL in place of USR2 would
    leave a healthy child no time to release its claims.
    """
    if sys.platform == "linux":
        with suppress(ImportError, OSError):  # a Python without ctypes, or a static one
            import ctypes

            libc = ctypes.CDLL(None)
            libc.signal(signal.SIGUSR2, libc.alarm)
            libc.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGUSR2))


@cache
def _null_device() -> int:
    return os.open(os.devnull, os.O_WRONLY)
