"""The main loop of a template process, from which children or isolated tasks are forked.

The loop forks once for each request, and reports each fork's exit code. See `forked_process.py`.
"""

from __future__ import annotations

import logging
import os
import selectors
import signal
import socket
import warnings
from dataclasses import dataclass
from typing import Final

from coordq.work.process import exit_deadline, process_group
from coordq.work.worker import ipc
from coordq.work.worker.child.containment import forks
from coordq.work.worker.child.containment.process_exit import flush_output
from coordq.work.worker.child_start import ORPHAN_EXIT_S
from coordq.work.worker.preload.forked_process import CHILD

DESCRIPTORS_MAX: Final = 4

_log: Final = logging.getLogger("coordq.worker")


@dataclass(frozen=True, slots=True)
class ForkRequest:
    """A request to fork a child or an isolated task, with the file descriptors to pass on."""

    kind: bytes
    status: socket.socket
    descriptors: list[int]

    def begin(self) -> None:
        """Gives the forked process its own process group, and reports its PID.

        The process is also set up to exit if the process that requested the fork dies.
        """
        if self.kind == CHILD:
            process_group.lead_own_group()
        else:
            os.setsid()
        try:
            self.status.sendall(ipc.encode({"pid": os.getpid()}))
        except OSError:  # The requester has closed its socket and no longer wants the fork.
            os._exit(0)
        forks.close_in_forks(self.status)
        exit_deadline.set_on_peer_exit(self.status, ORPHAN_EXIT_S)


def blocking_socket(fd: int) -> socket.socket:
    """Returns the socket of one of a request's descriptors."""
    sock = socket.socket(fileno=fd)
    sock.settimeout(None)  # the application may have called `socket.setdefaulttimeout`
    return sock


class ForkServer:
    """Handles fork requests. It uses no event loop, because the forks would inherit the loop."""

    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests
        self._is_open = True
        self._status_by_pid: dict[int, socket.socket] = {}
        self._signals, self._wakeup = os.pipe()
        os.set_blocking(self._wakeup, False)
        signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
        # Survive TERM, which systemd may send to every process of the worker. This process
        # must stay alive to report the exit codes of children that are still finishing their tasks.
        handled = (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT)
        self._handlers = {number: signal.signal(number, lambda *_: None) for number in handled}
        # Unlike epoll, poll has no kernel state that forks would share.
        self._selector = selectors.PollSelector()
        self._selector.register(requests, selectors.EVENT_READ)
        self._selector.register(self._signals, selectors.EVENT_READ)

    def serve(self) -> ForkRequest | None:
        """Forks once for each request. Like `os.fork`, this returns in more than one process.

        In each forked process, it returns that process's request. In the original process, it
        returns None once the request socket is closed and all forks have exited.
        """
        while self._is_open or self._status_by_pid:
            for key, _ in self._selector.select():
                if key.fd == self._signals:
                    os.read(self._signals, ipc.READ_BYTES)
                    self._report_exits()
                elif (request := self._receive()) and self._fork(request):
                    self._close()
                    return request
        return None

    def _receive(self) -> ForkRequest | None:
        kind, descriptors, flags, _ = socket.recv_fds(self._requests, 1, DESCRIPTORS_MAX)
        if not kind:
            self._is_open = False
            self._selector.unregister(self._requests)
            return None
        # The kernel dropped some of the request's file descriptors, which may include the socket
        # for the reply. Exit, so that the requester notices the failure instead of waiting forever.
        if flags & socket.MSG_CTRUNC:
            raise OSError("the template process has too many open files: raise `ulimit -n`")
        for fd in descriptors:
            os.set_inheritable(fd, False)  # noqa: FBT003 - the name says what it is
        status, *others = descriptors
        return ForkRequest(kind, socket.socket(fileno=status), others)

    def _fork(self, request: ForkRequest) -> bool:
        """Forks, and returns True in the new process and False in the original process."""
        flush_output()  # Otherwise each fork would write the buffered output again.
        try:
            # Silence Python's warning about forking with threads, which even harmless threads
            # trigger. `inherited.py` reports the unsafe threads instead.
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                pid = os.fork()
        except OSError as error:
            _log.error("the template process cannot fork: %s", error)
            _report_exit(request.status, 1)
        else:
            if pid == 0:
                return True
            self._status_by_pid[pid] = request.status
        for fd in request.descriptors:
            os.close(fd)
        return False

    def _report_exits(self) -> None:
        # Avoid `waitpid(-1)`, which would consume the exit codes of the application's subprocesses.
        for pid in list(self._status_by_pid):
            has_exited, status = os.waitpid(pid, os.WNOHANG)
            if has_exited:
                _report_exit(self._status_by_pid.pop(pid), os.waitstatus_to_exitcode(status))

    def _close(self) -> None:
        signal.set_wakeup_fd(-1)
        for number, handler in self._handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)
        os.close(self._signals)
        os.close(self._wakeup)
        self._requests.close()
        for status in self._status_by_pid.values():
            status.close()


def _report_exit(status: socket.socket, code: int) -> None:
    with status:
        ipc.send(status, {"exit_code": code})
