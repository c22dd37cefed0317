"""Requests a fork from a template process, and tracks the forked process.

The *template* is a process that imports coordq or the application once, and forks on request.

A request is a single byte, so requests from several processes cannot interleave on the template's
socket. File descriptors are attached to that byte. The first is one end of a new *status socket*,
on which the requester receives two messages:

1. `{"pid": n}` from the fork, when it starts.
2. `{"exit_code": n}` from the template, when the fork has exited.

The requester and the fork also detect each other's death when this socket closes. That works even
if the template has already died.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Final, Never

from coordq.base.background_tasks import BackgroundTasks
from coordq.work.process.main_process import UNKNOWN_EXIT
from coordq.work.worker.child.containment import forks
from coordq.work.worker.ipc import ForkStatus, IPCConnection

CHILD: Final = b"c"
ISOLATED: Final = b"i"


class ForkedProcess:
    """Requests a fork of the preloaded process, without waiting for its import to finish.

    Args:
        template: The socket on which the preloaded process receives requests.
        kind: `CHILD` or `ISOLATED`.
        descriptors: The file descriptors to pass to the fork.

    Raises:
        OSError: If the preloaded process has died, or has too many requests waiting.
    """

    def __init__(self, template: socket.socket, kind: bytes, descriptors: Sequence[int]) -> None:
        self._pid: int | None = None
        self._is_killed = False
        self._answered = asyncio.Event()
        ours, theirs = socket.socketpair()
        forks.close_in_forks(ours)
        with theirs, ExitStack() as on_error:
            on_error.enter_context(ours)
            self._in_transit = on_error.enter_context(ExitStack())
            sent = [theirs.fileno(), *descriptors]
            # Keep the sent file descriptors open until the receiving process replies or dies. macOS
            # may discard a descriptor that the sender closes before the receiver has read it.
            for fd in sent:
                self._in_transit.callback(os.close, os.dup(fd))
            loop = asyncio.get_running_loop()
            watched = os.dup(template.fileno())
            self._in_transit.callback(os.close, watched)
            loop.add_reader(watched, self._in_transit.close)
            self._in_transit.callback(loop.remove_reader, watched)
            socket.send_fds(template, [kind], sent)
            on_error.pop_all()
        self._status: IPCConnection[Never, ForkStatus] = IPCConnection(ours)
        self._exit_code: asyncio.Future[int] = BackgroundTasks.start_awaited(self._listen())

    async def _listen(self) -> int:
        try:
            async for message in self._status.messages():
                if "exit_code" in message:
                    return message["exit_code"]
                self._pid = message["pid"]
                self._in_transit.close()
                self._answered.set()
                if self._is_killed:
                    self.send_signal(signal.SIGKILL)
            return -signal.SIGKILL if self._is_killed else UNKNOWN_EXIT
        finally:
            self._in_transit.close()
            self._status.close()
            self._answered.set()

    @property
    def has_started(self) -> bool:
        """Whether the process has been forked."""
        return self._pid is not None

    @property
    def pid(self) -> int:
        """The process ID, which is also the group ID. Available once the process has started."""
        assert self._pid is not None
        return self._pid

    async def wait_for_start(self) -> bool:
        """Waits for the fork, and returns whether it started. Cancelling withdraws the request."""
        try:
            await self._answered.wait()
        except asyncio.CancelledError:
            self.send_signal(signal.SIGKILL)
            raise
        return self.has_started

    def send_signal(self, number: int) -> None:
        """Sends a signal to the process.

        If the process has not been forked yet, SIGKILL withdraws the fork request, and other
        signals are ignored.
        """
        if self._exit_code.done():
            return
        if number == signal.SIGKILL:
            self._is_killed = True
        if self.has_started:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)
        elif self._is_killed:
            self._status.end_messages()

    async def wait(self) -> int:
        """Waits for the fork to exit. Returns the exit code, which is negative for a signal."""
        return await asyncio.shield(self._exit_code)
