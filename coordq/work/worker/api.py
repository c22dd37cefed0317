"""`client.workers`: list live workers and send them commands."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import builtins

from coordq.engine.api_base import AsyncAPIBase
from coordq.errors import NotFound
from coordq.work.tasks.calls.heartbeat import send_worker_command
from coordq.work.tasks.queues.stats import read_workers
from coordq.work.tasks.queues.worker_info import WorkerView


class AsyncWorkersAPI(AsyncAPIBase):
    """Lists and controls live workers. Commands raise NotFound if the worker is not alive."""

    async def list(self) -> builtins.list[WorkerView]:
        """Returns all live workers."""
        return await read_workers(self._engine)

    async def stop(self, name: str) -> None:
        """Tells a worker to interrupt its running tasks, return them to their queues, and exit."""
        await self._send_command(name, "stop")

    async def _send_command(self, worker: str, command: str) -> None:
        """Puts a command into the inbox of a live worker. Raises NotFound (worker-not-found)."""
        workers = await read_workers(self._engine)
        if all(live.name != worker for live in workers):
            names = ", ".join(live.name for live in workers) or "none"
            raise NotFound(
                f"No live worker is called {worker!r}; alive: {names}.",
                code="worker-not-found",
                worker=worker,
            )
        await self._engine.run(send_worker_command(worker, command))

    async def drain(self, name: str) -> None:
        """Tells a worker to take no new tasks, finish the running ones, and exit.

        Tasks that still run after the worker's `--drain-timeout` are interrupted, and start again.
        """
        await self._send_command(name, "drain")

    async def dump_stacks(self, name: str) -> None:
        """Tells a worker to write the stacks of its threads and async tasks to its stderr."""
        await self._send_command(name, "dump")
