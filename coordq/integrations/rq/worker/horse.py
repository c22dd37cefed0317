"""Kills job processes that RQ would leave running. RQ calls such a process a *work horse*.

RQ enforces timeouts with a context manager called a *death penalty*. Here the work horse also
writes its deadline and its progress (`Stage`) to shared memory. A thread in the worker watches the
deadline, and kills a work horse that misses it (see `child_main.py`).
"""

from __future__ import annotations

import ctypes
import logging
import mmap
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

from rq.timeouts import UnixSignalDeathPenalty

from coordq.base import clock
from coordq.work.worker.child.containment.process_exit import exit_fork

if TYPE_CHECKING:
    from rq.timeouts import BaseDeathPenalty as _RQDeathPenalty
else:
    _RQDeathPenalty = object

SIGNAL_GRACE_S: Final = 2.0
"""How long after its timeout a job may take to notice RQ's signal."""
_PR_SET_PDEATHSIG: Final = 1
_SIGKILL: Final = ctypes.c_ulong(signal.SIGKILL)
_prctl: Final = ctypes.CDLL(None).prctl if sys.platform == "linux" else None
_shared_deadline: Final = ctypes.c_double.from_buffer(mmap.mmap(-1, ctypes.sizeof(ctypes.c_double)))
"""The deadline of the running job or callback, in memory shared with forked processes."""
_shared_stage: Final = mmap.mmap(-1, 1)

_log = logging.getLogger("coordq.worker")


class Stage(IntEnum):
    """The progress of a job, which its forked process reports through shared memory."""

    CLAIMED = 0
    STARTED = 1
    FAILING = 2
    """RQ is about to call the failure callback, or has done so."""


def stage() -> Stage:
    """Returns the stage of the current run."""
    return Stage(_shared_stage[0])


def set_stage(reached: Stage) -> None:
    """Records the stage of the current run."""
    _shared_stage[0] = reached


class _ForkExitMixin(_RQDeathPenalty):
    """Stops a process forked by a job or callback from returning into RQ's code.

    The forked process exits instead. If it continued, RQ would record the job's outcome twice.
    """

    def __enter__(self) -> None:
        self._pid = os.getpid()
        super().__enter__()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> Any:
        if os.getpid() != self._pid:
            exit_fork(error)
        return super().__exit__(kind, error, traceback)


class WatchedDeathPenalty(_ForkExitMixin, UnixSignalDeathPenalty):
    """RQ's signal-based job timeout, extended to store a deadline in shared memory.

    If C code in the job blocks the signal, the worker can still enforce that deadline.
    """

    def setup_death_penalty(self) -> None:
        super().setup_death_penalty()
        if self._timeout > 0:
            _shared_deadline.value = clock.monotonic() + self._timeout + SIGNAL_GRACE_S

    def handle_death_penalty(self, signum: int, frame: FrameType | None) -> None:
        clear_deadline()
        super().handle_death_penalty(signum, frame)

    def cancel_death_penalty(self) -> None:
        clear_deadline()
        super().cancel_death_penalty()


def timeout_class(death_penalty: Any, *, in_horse: bool) -> Any:
    """Returns the class that enforces job and callback timeouts (RQ's "death penalty").

    The result is the given class plus `_ForkExitMixin`, which stops a process that the job forks
    from returning into RQ's code. If the job itself runs in a forked process (`in_horse`), RQ's
    default class is replaced by `WatchedDeathPenalty`.
    """
    if in_horse and death_penalty is UnixSignalDeathPenalty:
        return WatchedDeathPenalty
    if not isinstance(death_penalty, type) or issubclass(death_penalty, _ForkExitMixin):
        return death_penalty
    return type(death_penalty.__name__, (_ForkExitMixin, death_penalty), {})


def deadline() -> float:
    """Returns when the running job will be killed if it ignores its timeout.

    The result is a time on the monotonic clock, or 0 if no deadline is set.
    """
    return _shared_deadline.value


def clear_deadline() -> None:
    """Clears the running job's shared deadline."""
    _shared_deadline.value = 0.0


def die_with_parent(parent_pid: int) -> None:
    """Makes Linux kill this process when its parent dies, so that no job runs without a lease."""
    if _prctl is not None:
        _prctl(_PR_SET_PDEATHSIG, _SIGKILL)
    if os.getppid() != parent_pid:
        os._exit(1)


def call_in_fork(callback: Callable[..., object], *args: Any) -> None:
    """Runs a job's callback in a forked process and waits. Errors are logged, not raised."""
    parent_pid = os.getpid()
    pid = os.fork()
    if pid == 0:
        try:
            die_with_parent(parent_pid)
            callback(*args)
        except Exception:  # noqa: BLE001 - the user's code
            _log.exception("a callback has failed")
        finally:
            os._exit(0)
    try:
        os.waitpid(pid, 0)
    except BaseException:  # The callback has timed out.
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        raise


def kill_horse(pid: int, number: int = signal.SIGKILL) -> None:
    """Signals the process group of a job's forked process, which RQ calls a work horse.

    If the work horse has no group of its own yet, only that process is signalled. RQ's version
    would signal the worker's group in that case.
    """
    try:
        os.killpg(pid, number)
    except ProcessLookupError, PermissionError:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
