"""`client.dead_letters`: tasks that have used up their retries."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import builtins
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from coordq.base import features
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import FlowNotFound, UnrecognizedData
from coordq.work.tasks import arguments
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.dead_letters import calls
from coordq.work.tasks.dead_letters.calls import describe_kept
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.operations import list_tasks
from coordq.work.tasks.options import to_seconds

if TYPE_CHECKING:
    from coordq.work.flows.status.view import FlowView


_log = logging.getLogger("coordq.flows")


class AsyncDeadLettersAPI(AsyncAPIBase):
    """The dead letters of a namespace. They stay until they are purged."""

    async def list(
        self, *, queue: str = "", name: str = "", limit: int = 100
    ) -> builtins.list[Task]:
        """Returns dead letters, newest first, optionally of one queue or task name."""
        return await list_tasks(
            self._engine, state=TaskState.FAILED, queue=queue, name=name, limit=limit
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
        done = 0
        for group in by_shard(chosen):
            answers = await requeue_and_warn(
                self._engine, group, states=frozenset({TaskState.FAILED})
            )
            done += answers.count("ok")
        return done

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
        done = 0
        kept: dict[str, str] = {}
        for group in by_shard(chosen):
            deleted, needed = await self._engine.run(calls.delete_tasks(group))
            done += deleted
            kept |= needed
        if on_kept:
            for task_id, holder in kept.items():
                on_kept(task_id, holder)
        elif kept:
            _log.warning("The purge %s.", describe_kept(kept))
        return done

    async def _find(
        self, queue: str, name: str, older_than_ms: int, limit: int
    ) -> builtins.list[str]:
        tasks = await list_tasks(
            self._engine, state=TaskState.FAILED, queue=queue, name=name, limit=limit
        )
        if not older_than_ms or not tasks:
            return [task.id for task in tasks]
        clock: list[bytes] = await self._engine.execute(0, "TIME")
        horizon = int(clock[0]) * 1000 - older_than_ms
        return [task.id for task in tasks if task.since_ms <= horizon]


async def requeue_and_warn(
    engine: AsyncEngine, ids: Sequence[str], states: frozenset[TaskState]
) -> list[str]:
    """Requeues tasks of one shard, and logs a warning for each flow that does not go on now."""
    answers = await engine.run(calls.requeue_tasks(ids, states=states))
    for flow_id in dict.fromkeys(flow_id for _, flow_id in answers if flow_id):
        with suppress(FlowNotFound, UnrecognizedData):  # the tasks are requeued all the same
            flow = await features.load_operation_async("get_flow_view")(
                engine, flow_id, steps=False
            )
            _log.warning("A step of flow %r runs again by itself. %s", flow.name, _advice(flow))
    return [answer for answer, _ in answers]


def _advice(flow: FlowView) -> str:
    command = f"`coordq flow retry {flow.id}`"
    if flow.state == TaskState.SUCCEEDED:
        return f"The flow {flow.id} has succeeded without it, and does not use its result."
    if flow.ended:
        return f"The flow stays {flow.state} until you run {command}."
    return f"Steps that its failure stopped follow when the rest of flow {flow.id} has ended."
