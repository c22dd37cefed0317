"""Runs the code of a worker's child process in a thread.

The thread exchanges the same messages with its parent as a real child process does.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from concurrent.futures import Future, InvalidStateError
from contextlib import closing, suppress
from typing import Any

from coordq.base.background_tasks import BackgroundTasks
from coordq.work.handlers.agent import Agent
from coordq.work.worker.child.containment.event_loop import run_until_done
from coordq.work.worker.child.main import ChildMain
from coordq.work.worker.child.startup.application import LoadedApplication
from coordq.work.worker.child_process import ChildProcess
from coordq.work.worker.child_start import ChildStart
from coordq.work.worker.ipc import IPCConnection
from coordq.work.worker.settings import WorkerSettings
from coordq.work.worker.shared_claim_table import SharedClaimTable


class ChildThread(ChildProcess):
    """The worker's handle on a thread that stands in for a child process."""

    _exit_code: Future[int]

    @classmethod
    async def start(
        cls, agents: list[Agent], settings: WorkerSettings, **identity: Any
    ) -> ChildProcess:
        """Like `ChildProcess.spawn`, but starts a thread that serves already imported agents."""
        child = cls(**identity)
        child._exit_code = Future()
        parent_socket, child_socket = socket.socketpair()
        child._ipc = IPCConnection(parent_socket)
        table = SharedClaimTable(os.dup(child.claim_table.fd))

        def run() -> None:
            code = 1
            try:
                with closing(table), child_socket, asyncio.Runner() as runner:
                    start = ChildStart(child.name, child_socket, table, settings)
                    work = _serve(start, LoadedApplication(agents, settings))
                    code = run_until_done(runner.get_loop(), work, threads=settings.pool_size)
            finally:
                child._exited(code)

        BackgroundTasks.start_thread(run, name=f"coordq:{child.name}")
        return child

    def _exited(self, code: int) -> None:
        # The exit code is already set if `signal` has treated the thread as killed.
        with suppress(InvalidStateError):
            self._exit_code.set_result(code)

    @property
    def pid(self) -> int:
        """The id of this process."""
        return os.getpid()

    def signal(self, number: int) -> None:
        """Treats the thread as dead on SIGKILL, and ignores other signals.

        A thread cannot be killed, so it really exits only once its socket is closed.
        """
        if number == signal.SIGKILL:
            self._exited(-number)

    async def wait(self) -> int:
        """Waits until the thread has exited or was abandoned, and returns the exit code."""
        return await asyncio.wrap_future(self._exit_code)

    async def kill_subprocesses(self) -> None:
        """Does nothing, since the subprocesses may belong to the test."""


async def _serve(start: ChildStart, application: LoadedApplication) -> int:
    main = ChildMain(start, application, has_own_process=False)
    try:
        return await main.run()
    finally:
        await main.disconnect()  # The process does not exit with this thread.
