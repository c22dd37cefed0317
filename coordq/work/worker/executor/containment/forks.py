"""Makes a process that a handler forks an ordinary process, not a copy of the worker.

It has Python's default signal handlers, holds no socket whose end reports a death, and exits where
it would return to the worker's code. Handlers that do not fork pay nothing for this.
"""

from __future__ import annotations

import dis
import os
import signal
import socket
import sys
import threading
import weakref
from collections.abc import Collection
from contextlib import nullcontext
from types import FrameType
from typing import Any, Final

from coordq.base.blocking_waits import blocking_call_hook, wait_observer
from coordq.work.worker.executor.containment import event_loop
from coordq.work.worker.executor.containment.process_exit import exit_fork, flush_output

_CALLERS: Final = (
    "coordq.work.worker.",
    "coordq.fleet.bus.listeners.",
    "coordq.coordination.verdicts.judges.",
    "coordq.work.handlers.injection",
    "coordq.work.handlers.middleware",
)
"""The modules that call the user's code."""

_sockets: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()


def close_in_forks(sock: socket.socket) -> None:
    """Has forks and subprocesses close a socket, so its peer notices when this process ends."""
    sock.set_inheritable(False)
    _sockets.add(sock)


def install(signals: Collection[signal.Signals] = ()) -> None:
    """Registers the hooks that run around each later fork of this process.

    Args:
        signals: The signals that the worker handles. A fork gets their default handlers.
    """
    pid = os.getpid()
    forking = threading.local()

    def before() -> None:
        forking.from_worker = os.getpid() == pid
        flush_output()  # or the fork would write it again
        # A signal that is sent to the fork at once must wait until its handlers are reset.
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def in_fork() -> None:
        if forking.from_worker:
            _reset_signals(signals)
            _close_sockets()
            # or a wait would run the worker's queued handlers here
            blocking_call_hook.set(nullcontext)
            wait_observer.set(None)
            _exit_on_return(sys._getframe().f_back)  # noqa: SLF001 - documented, despite its name
        unblock()

    os.register_at_fork(before=before, after_in_parent=unblock, after_in_child=in_fork)


def _reset_signals(signals: Collection[signal.Signals]) -> None:
    signal.set_wakeup_fd(-1)  # it would report the fork's signals to the worker's event loop
    for number in signals:
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, default)


def _close_sockets() -> None:
    """Points the sockets at /dev/null. Their numbers must stay taken while objects use them."""
    null = os.open(os.devnull, os.O_RDWR)
    for sock in _sockets:
        if sock.fileno() >= 0:
            os.dup2(null, sock.fileno(), inheritable=False)
    os.close(null)


def _exit_on_return(frame: FrameType | None) -> None:
    """Exits when the stack leaves the user's code, by tracing its outermost frame.

    A check after the handler's call would miss an `await`, which returns to the event loop, and
    the tasks and callbacks that the handler has started.
    """
    outermost = None
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module == "multiprocessing.popen_fork":
            return  # it never returns, and tracing would slow it down
        if module.startswith(_CALLERS):
            break
        if not module.startswith("asyncio."):
            outermost = frame
        frame = frame.f_back
    if frame is None or outermost is None:
        return
    # A task or callback that a handler has started is called by the event loop itself, so the
    # user's outermost frame is traced. Other code returns to the frame of ours that called it.
    on_loop = frame.f_code is event_loop.run_until_done.__code__
    traced = outermost if on_loop else frame
    traced.f_trace = _ExitTracer(is_user_frame=on_loop)
    sys.settrace(lambda *_: None)  # Python ignores `f_trace` without a global trace function


class _ExitTracer:
    """Exits as soon as a frame of ours goes on, or a frame of the user's is left."""

    def __init__(self, *, is_user_frame: bool) -> None:
        self._is_user_frame = is_user_frame
        self._error: BaseException | None = None

    def __call__(self, frame: FrameType, event: str, arg: Any) -> _ExitTracer:
        if event == "exception":
            error_type, error, _traceback = arg
            if error_type is not StopIteration:  # that is how coroutines return
                self._error = error
        if event == "return":
            # This event also comes for an `await` and for an exception that leaves the frame.
            operation = dis.opname[frame.f_code.co_code[frame.f_lasti]]
            if operation.startswith("RETURN"):
                exit_fork(None)
            advice = "coordq: a forked process cannot await on the worker's loop: use asyncio.run."
            exit_fork(self._error or SystemExit(advice))
        if not self._is_user_frame:
            exit_fork(self._error)
        return self
