"""The parent's side of `--preload`.

The parent starts a *template*: a process that imports (preloads) the application once and runs no
tasks. Each child is then forked from the template, and so does not repeat the import.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.work.process.main_process import UNKNOWN_EXIT, kill_group
from coordq.work.worker.child_process import (
    ChildProcess,
    describe_exit,
    start_command,
    start_process,
    wait_for_exit,
)
from coordq.work.worker.ipc import ChildEvent, IPCConnection, ParentCommand
from coordq.work.worker.settings import WorkerSettings

MODULE: Final = "coordq.work.worker.preload.template_main"
EXIT_S: Final = 3.0
"""How long an exiting worker waits for its preloaded processes to run their `atexit` functions."""

_log: Final = logging.getLogger("coordq.worker")


class TemplateProcess:
    """A process that imports the application once, and forks itself to create each child.

    It receives fork requests on the socket `requests`, and exits once the parent and all children
    have closed that socket.
    """

    def __init__(self, settings: WorkerSettings, *, worker: str) -> None:
        self.requests, their_requests = socket.socketpair()
        self.requests.setblocking(False)  # noqa: FBT003 - the name says what it is
        ours, theirs = socket.socketpair()
        with theirs, their_requests:
            inherited = (theirs.fileno(), their_requests.fileno())
            command = [sys.executable, "-P", "-m", MODULE, worker, *map(str, inherited)]
            self._process = start_process(command, inherited, settings)
        self.pid = self._process.pid
        self._ipc: IPCConnection[ParentCommand, ChildEvent] = IPCConnection(ours)
        self._ipc.send(start_command(settings, worker))
        self._exit_code: asyncio.Future[int] = BackgroundTasks.start_awaited(self._watch())

    async def _watch(self) -> int:
        code = await wait_for_exit(self._process)
        # Kill any subprocesses that the application started at import. The forked children survive
        # this, because each has its own process group.
        kill_group(self.pid)
        self._ipc.close()
        return code

    async def wait(self) -> int:
        """Waits for the process to exit. Returns the exit code, which is negative for a signal."""
        return await asyncio.shield(self._exit_code)

    def kill(self) -> None:
        """Kills the template, but not its forks."""
        self._process.kill()


class ForkedChild(ChildProcess):
    """A child that is forked from a process that has preloaded the application (`template`).

    Raises OSError if that process cannot accept the fork request.
    """

    def __init__(self, template: TemplateProcess, **identity: Any) -> None:
        from coordq.work.worker.preload.forked_process import CHILD, ForkedProcess

        super().__init__(**identity)
        self.template = template
        ours, theirs = socket.socketpair()
        with ours, theirs:
            descriptors = (theirs.fileno(), self.claim_table.fd, template.requests.fileno())
            self._fork = ForkedProcess(template.requests, CHILD, descriptors)
            self._ipc = IPCConnection(ours.dup())
        self.send({"do": "start", "name": self.name, "log_name": self.log_name})

    @property
    def pid(self) -> int:
        """The child's PID. Before the fork, this is the PID of the preloaded process instead."""
        return self._fork.pid if self._fork.has_started else self.template.pid

    def signal(self, number: int) -> None:
        """Sends a signal to the child, unless it has exited."""
        self._fork.send_signal(number)

    async def wait(self) -> int:
        """Waits for the child to exit. Returns the exit code, which is negative for a signal."""
        code = await self._fork.wait()
        if code != UNKNOWN_EXIT:
            return code
        if not self._fork.has_started:
            return await self.template.wait()
        return 0 if self.exit_announced else code

    async def kill_subprocesses(self) -> None:
        """Kills the processes that the child has left behind.

        Does nothing if the child was never forked. `pid` then belongs to the preloaded process,
        which all children share, so other children could be killed.
        """
        if self._fork.has_started:
            await super().kill_subprocesses()


class TemplateProcesses:
    """Manages a worker's templates: processes that preload the application and fork the children.

    New children are forked from the current template. An older template stays alive until its
    children have exited.

    Args:
        on_death: Called after the current template has died.
        on_failure: Called when a background task fails.
    """

    def __init__(
        self,
        *,
        on_death: Callable[[], Awaitable[None]],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._on_death = on_death
        self._current: TemplateProcess | None = None
        self._running: set[TemplateProcess] = set()
        self._background = BackgroundTasks(on_failure)

    async def spawn(self, settings: WorkerSettings, **identity: Any) -> ChildProcess:
        """Starts a child by forking, as the `--preload` replacement for `ChildProcess.spawn`.

        If there is no preloaded process to fork, that process is started first.
        """
        if self._current is not None:
            with suppress(OSError):  # The template may have just died.
                return ForkedChild(self._current, **identity)
        self.retire()
        template = TemplateProcess(settings, worker=identity["worker"])
        self._current = template
        self._running.add(template)
        self._background.start(self._watch(template))
        return ForkedChild(template, **identity)

    async def _watch(self, template: TemplateProcess) -> None:
        code = await template.wait()
        self._running.remove(template)
        is_current = template is self._current
        if is_current or code:
            _log.warning("the template process (pid %d) %s", template.pid, describe_exit(code))
        if is_current:
            self.retire()
            await self._on_death()

    def retire(self) -> None:
        """Stops forking the current preloaded process, so the next child gets a fresh import."""
        if self._current is not None:
            self._current.requests.close()
            self._current = None

    def retire_template_of(self, child: ChildProcess) -> None:
        """Stops using the current preloaded process if `child` was forked from it."""
        if isinstance(child, ForkedChild) and child.template is self._current:
            self.retire()

    async def close(self) -> None:
        """Stops all preloaded processes. Call this after the children have exited."""
        self.retire()
        await self._background.wait(EXIT_S)
        for template in self._running:
            template.kill()
        await self._background.wait(EXIT_S)
