"""`client.dead_letters`: tasks that failed for good."""

from __future__ import annotations

import builtins
from collections.abc import Callable

from coordq.client import arguments
from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.operations import dead_letters
from coordq.client.operations.tasks import list_tasks
from coordq.work.options import to_seconds
from coordq.work.task import Task, TaskState


class AsyncDeadLettersAPI(AsyncAPIBase):
    """The tasks of a namespace that failed for good. They stay until they are purged."""

    async def list(
        self, *, queue: str = "", name: str = "", limit: int = 100
    ) -> builtins.list[Task]:
        """Returns dead letters, newest first, optionally of one queue or task name."""
        return await self._run(
            list_tasks(self._shards, state=TaskState.FAILED, queue=queue, name=name, limit=limit)
        )

    async def requeue(
        self,
        *ids: str,
        queue: str = "",
        name: str = "",
        everything: bool = False,
        limit: int = 10_000,
    ) -> int:
        """Makes dead letters ready again. Returns their number.

        A step continues its failed flow. A warning is logged if a flow does not go on at once.
        Selects by ids, by queue and task name, or takes `everything`; at most `limit`.
        Raises InvalidOption without any selection.
        """
        arguments.chosen(ids, any_filter=bool(queue or name), everything=everything)
        chosen = [*ids] or await self._find(queue, name, 0, limit)
        return await self._run(dead_letters.requeue(chosen))

    async def purge(
        self,
        *ids: str,
        queue: str = "",
        name: str = "",
        older_than: float = 0,
        everything: bool = False,
        limit: int = 10_000,
        on_kept: Callable[[str, str], object] | None = None,
    ) -> int:
        """Deletes dead letters. Returns their number.

        A dead letter is kept for as long as an unfinished flow or task needs it. `on_kept` is
        called with its id and what needs it; by default a warning is logged. One that only a retry
        of an ended flow or task would need leaves the list now, and is deleted with them.

        Selects by ids, by queue, task name and age in seconds, or takes `everything`; at most
        `limit`. Raises InvalidOption without any selection.
        """
        age_ms = int(to_seconds("older_than", older_than) * 1000)
        arguments.chosen(ids, any_filter=bool(queue or name or age_ms), everything=everything)
        chosen = [*ids] or await self._find(queue, name, age_ms, limit)
        return await self._run(dead_letters.purge(chosen, on_kept))

    async def _find(
        self, queue: str, name: str, older_than_ms: int, limit: int
    ) -> builtins.list[str]:
        return await self._run(
            dead_letters.find_ids(
                self._shards, queue=queue, name=name, older_than_ms=older_than_ms, limit=limit
            )
        )
