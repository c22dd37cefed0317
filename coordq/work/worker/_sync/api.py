# Generated from ../api.py by scripts/generate: do not edit.
"""`client.workers`: list live workers and send them commands."""

from __future__ import annotations

import builtins

from coordq.engine._sync.api_base import APIBase
from coordq.errors import NotFound
from coordq.work.tasks.calls.heartbeat import send_worker_command
from coordq.work.tasks.queues._sync.stats import read_workers
from coordq.work.tasks.queues.worker_info import WorkerView


class WorkersAPI(APIBase):
    """Lists and controls live workers. Commands raise NotFound if the worker is not alive."""

    def list(self) -> builtins.list[WorkerView]:
        """Returns all live workers."""
        return read_workers(self._engine)

    def stop(self, name: str) -> None:
        """Tells a worker to interrupt its running tasks, return them to their queues, and exit."""
        self._send_command(name, "stop")

    def _send_command(self, worker: str, command: str) -> None:
        """Puts a command into the inbox of a live worker. Raises NotFound (worker-not-found)."""
        workers = read_workers(self._engine)
        if all(live.name != worker for live in workers):
            names = ", ".join(live.name for live in workers) or "none"
            raise NotFound(
                f"No live worker is called {worker!r}; alive: {names}.",
                code="worker-not-found",
                worker=worker,
            )
        self._engine.run(send_worker_command(worker, command))

    def drain(self, name: str) -> None:
        """Tells a worker to take no new tasks, finish the running ones, and exit.

        Tasks that still run after the worker's `--drain-timeout` are interrupted, and start again.
        """
        self._send_command(name, "drain")

    def dump_stacks(self, name: str) -> None:
        """Tells a worker to write the stacks of its threads and async tasks to its stderr."""
        self._send_command(name, "dump")
