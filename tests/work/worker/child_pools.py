"""A worker, or only its pool of children, on the event loop of a test."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Self, cast

from coordq import Agent, Client
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.async_engine import AsyncEngine
from coordq.testing.child_thread import ChildThread
from coordq.work.process.shutdown import ShutdownStage
from coordq.work.worker import ipc
from coordq.work.worker.child.running.suspects import Suspects
from coordq.work.worker.child_pool import ChildPool
from coordq.work.worker.child_process import ChildPhase
from coordq.work.worker.settings import WorkerSettings
from coordq.work.worker.suspect_turns import SuspectTurns
from coordq.work.worker.worker import Worker
from tests.waiting import wait_until_async


def child_pool_of(engine: AsyncEngine, settings: WorkerSettings, **options: Any) -> ChildPool:
    """Return the child pool of worker w1; no child is started yet."""
    return ChildPool(
        settings,
        worker="w1",
        engine=engine,
        on_message=lambda _child, _message: None,
        on_change=lambda: None,
        **options,
    )


def lone_suspects() -> Suspects:
    """The suspects of a worker's only child, joined to their parent without a socket."""
    tasks = BackgroundTasks()
    turns = SuspectTurns(slots=1, tasks=tasks)

    def send(command: ipc.TurnCommand) -> None:
        tasks.start(suspects.take_turn(command))

    suspects = Suspects(partial(turns.handle, send))
    return suspects


READY: dict[str, Any] = {
    "event": "ready",
    "agents": [],
    "profiles": [],
    "queues": ["default"],
    "release": "",
    "schedules": {},
    "modules": {},
    "groups": [],
    "example": "",
}


class SilentChild(ChildThread):
    """A child that runs no code. The test holds the other end of its socket."""

    _peer: socket.socket

    @classmethod
    async def open(cls, _settings: WorkerSettings, **identity: Any) -> Self:
        """Takes the place of `ChildProcess.spawn`."""
        child = cls(**identity)
        child._exit_code = Future()
        ours, child._peer = socket.socketpair()
        child._peer.setblocking(False)  # noqa: FBT003 - the name says what it is
        child._ipc = ipc.IPCConnection(ours)
        return child

    def say(self, **message: Any) -> None:
        """Sends a message to the parent."""
        ipc.send(self._peer, cast("ipc.ChildEvent", message))

    async def serve(self, **fields: Any) -> None:
        """Reports that it is ready, and waits until the parent knows that."""
        self.say(**READY | fields)
        await wait_until_async(lambda: self.queues)

    def heard(self) -> list[str]:
        """Returns the commands that the parent has sent since the last call."""
        commands: list[str] = []
        with suppress(BlockingIOError):
            while message := ipc.receive(self._peer):
                commands.append(message["do"])
        return commands

    async def next_turn(self) -> tuple[int, bool]:
        """Waits for a `turn`, and returns the suspect's number and whether it is alone."""
        while True:
            await wait_until_async(lambda: select.select([self._peer], [], [], 0)[0])
            message = ipc.receive(self._peer)
            if message and message["do"] == "turn":
                return message["number"], message["is_alone"]

    async def exit(self, code: int) -> None:
        """Ends, and waits until the parent has noticed."""
        self._exited(code)
        await wait_until_async(lambda: self.phase is ChildPhase.EXITED)

    def close(self) -> None:
        super().close()
        self._peer.close()


class LoopWorker(Worker):
    """A worker's parent on the event loop of the test."""

    exit_code: asyncio.Task[int]

    @property
    def children(self) -> list[Any]:
        return self._child_pool.children

    def _watch_signals(self) -> None:
        """Does nothing: they belong to the test."""


def settings_of(client: Client, **settings: Any) -> WorkerSettings:
    """The settings of a worker in the client's namespace, whose leases outlast the test."""
    usual: dict[str, Any] = {"targets": (), "lease_s": 3600, "stall_after_s": 3600}
    return WorkerSettings(
        url=client.engine.address.url, namespace=client.namespace, **usual | settings
    )


@asynccontextmanager
async def worker_of(client: Client, *agents: Agent, **settings: Any) -> AsyncIterator[LoopWorker]:
    """Runs a worker with any settings. Its children are threads, or silent without agents."""
    spawn: Any = partial(ChildThread.start, list(agents)) if agents else SilentChild.open
    worker = LoopWorker(settings_of(client, **settings), name="w1", spawn=spawn)
    worker.exit_code = asyncio.create_task(worker.run())
    await wait_until_async(
        lambda: worker.exit_code.done() or (hasattr(worker, "_child_pool") and worker.children)
    )
    try:
        yield worker
    finally:
        if not worker.exit_code.done():
            stage = ShutdownStage.STOPPING if agents else ShutdownStage.KILLED
            worker._shutdown.advance(stage, "the test is over")
        await worker.exit_code
