"""`client.workers`: list live workers and send them commands."""

from __future__ import annotations

import builtins

from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.operations.queues import read_stats
from coordq.client.operations.workers import send_command
from coordq.work.queue import WorkerView


class AsyncWorkersAPI(AsyncAPIBase):
    """The live workers of a namespace. Commands raise NotFound for any other name."""

    async def list(self) -> builtins.list[WorkerView]:
        """Returns all live workers."""
        return [*(await self._run(read_stats(self._shards))).workers]

    async def stop(self, name: str) -> None:
        """Tells a worker to cancel its running tasks, give them back, and exit."""
        await self._run(send_command(self._namespace, self._shards, name, "stop"))

    async def drain(self, name: str) -> None:
        """Tells a worker to take no new tasks, finish the running ones, and exit."""
        await self._run(send_command(self._namespace, self._shards, name, "drain"))

    async def dump_stacks(self, name: str) -> None:
        """Tells a worker to write the stacks of all its threads to its stderr."""
        await self._run(send_command(self._namespace, self._shards, name, "dump"))
