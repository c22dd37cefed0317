"""`client.queues`: list, pause, limit and purge queues."""

from __future__ import annotations

import builtins

from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.operations import queues
from coordq.work.queue import Queue


class AsyncQueuesAPI(AsyncAPIBase):
    """The queues of a namespace. A queue exists from its first task or setting on."""

    async def list(self) -> builtins.list[Queue]:
        """Returns all queues, by name."""
        return [*(await self._run(queues.read_stats(self._shards))).queues]

    async def get(self, name: str) -> Queue:
        """Returns one queue: its settings and counters. Raises NotFound (queue-not-found)."""
        return await self._run(queues.get_queue(self._shards, name))

    async def pause(self, name: str) -> Queue:
        """Starts no more tasks of a queue until it is resumed. Running tasks go on."""
        return await self._run(queues.set_queue_options(self._shards, name, paused=True))

    async def resume(self, name: str) -> Queue:
        """Ends a pause."""
        return await self._run(queues.set_queue_options(self._shards, name, paused=False))

    async def set(
        self,
        name: str,
        *,
        max_backlog: int | None = None,
        resume_at: int | None = None,
        max_bytes: int | None = None,
        strict_priority: bool | None = None,
        fair: bool | None = None,
    ) -> Queue:
        """Changes the settings of a queue. None leaves one as it is, 0 removes a limit.

        max_backlog: at this number of waiting tasks, producers wait or are refused.
        resume_at: at this number, waiting producers go on. Default: 80 % of `max_backlog`.
        max_bytes: limit of the waiting tasks' size, as `max_backlog`.
        strict_priority: urgent tasks always go first; else less urgent ones age and get their turn.
        fair: tenants take turns; else tasks start in the order of their age.

        Raises InvalidOption, InvalidInput (invalid-name).
        """
        return await self._run(
            queues.set_queue_options(
                self._shards,
                name,
                max_backlog=max_backlog,
                resume_at=resume_at,
                max_bytes=max_bytes,
                strict_priority=strict_priority,
                fair=fair,
            )
        )

    async def purge(self, name: str) -> int:
        """Cancels all ready and scheduled tasks of a queue. Returns their number."""
        return await self._run(queues.purge_queue(self._shards, name))
