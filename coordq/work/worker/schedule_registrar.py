"""Stores the schedules that the tasks of one worker declare.

It replaces and deletes schedules only when the worker has loaded other declarations: at its start,
and after a reload. So an old worker that replaces a child during a deploy does not undo the deploy.
The code of schedules is imported only if there are any, in the worker or in Redis.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from coordq.base.background_tasks import wait_for_event
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import Conflict, CoordqError, InvalidInput, suppress_errors
from coordq.work.process.redis_outages import RefusalBackoff, last_call

CHECK_S: Final = 2.0
"""How often it checks whether the worker has rejoined the fleet."""

_log = logging.getLogger("coordq.worker")


class Declarations(NamedTuple):
    """What a child has loaded."""

    schedules: dict[str, str]
    """The text of each schedule, by its name."""
    tasks: dict[str, list[str]]
    """The task names of each agent."""


class ScheduleRegistrar:
    """Keeps the declared schedules in Redis up to date for one worker.

    Args:
        incarnation: Returns how often the worker has joined the fleet. It joins again when Redis no
            longer knows it.
    """

    def __init__(self, engine: AsyncEngine, *, incarnation: Callable[[], int]) -> None:
        self._engine = engine
        self._incarnation = incarnation
        self._loaded = Declarations(schedules={}, tasks={})
        self._stored = self._loaded
        self._stored_incarnation = 0
        self._changed = asyncio.Event()

    def update(self, declared: Mapping[str, str], agents: Iterable[Mapping[str, Any]]) -> None:
        """Takes over the schedules and agents that a child has loaded."""
        tasks = {agent["name"]: agent["tasks"] for agent in agents}
        self._loaded = Declarations(dict(declared), tasks)
        if self._loaded != self._stored:
            self._changed.set()

    async def run(self) -> None:
        """Stores the schedules whenever they have changed, for ever."""
        backoff = RefusalBackoff(_log)
        while True:
            await wait_for_event(self._changed, CHECK_S)
            self._changed.clear()
            try:
                await self.store()
                backoff.reset()
            except CoordqError as error:
                await backoff.pause("updating the schedules", error)

    async def store(self) -> None:
        """Stores what has changed. Raises the errors of the engine."""
        loaded = self._loaded
        incarnation = self._incarnation()
        has_changed = loaded != self._stored
        # A worker without schedules may still have to delete those that its old code declared.
        if loaded.schedules or (has_changed and await self._any_in_redis()):
            await self._store(loaded, incarnation)
        self._stored = loaded
        self._stored_incarnation = incarnation

    async def _any_in_redis(self) -> bool:
        engine = self._engine
        for shard in range(engine.shards):
            key = keys.schedules(keys.root(engine.namespace, shard))
            if await engine.execute(shard, "EXISTS", key):
                return True
        return False

    async def _store(self, loaded: Declarations, incarnation: int) -> None:
        declared, tasks = loaded
        if loaded != self._stored:
            await self._add(declared, may_replace=True)
            await self._delete_undeclared(declared, tasks)
        elif incarnation != self._stored_incarnation:  # Redis may have lost its data
            await self._add(declared, may_replace=False)

    async def flush(self) -> None:
        """Stores what a short-lived worker has not stored yet. Waits for a moment only."""
        if self._loaded.schedules != self._stored.schedules:
            await last_call(self.store(), "the schedules could not be stored", log=_log)

    async def _add(self, declared: dict[str, str], *, may_replace: bool) -> None:
        from coordq.work.schedules import operations
        from coordq.work.schedules.model import read_schedule

        for name, text in declared.items():
            try:
                schedule = read_schedule(name, text.encode())
                view = await operations.add(
                    self._engine, schedule, paused=False, may_replace=may_replace
                )
            except (InvalidInput, ValueError) as error:
                _log.warning("schedule %s is not stored: %s", name, error)
            except Conflict:
                _log.info("schedule %s was changed by somebody else, and stays so", name)
            else:
                _log.info("schedule %s is %s", name, view.change)

    async def _delete_undeclared(
        self, declared: dict[str, str], tasks: dict[str, list[str]]
    ) -> None:
        """Deletes the schedules that tasks of this worker have stopped declaring."""
        from coordq.work.schedules import operations

        for view in await operations.list_schedules(self._engine):
            name = view.name
            agent = view.schedule.declared_by
            task = view.schedule.task
            if name in declared or agent not in tasks:
                continue
            if task in tasks[agent]:
                with suppress_errors("schedule-not-found"):
                    await operations.delete_schedule(self._engine, name)
                _log.info("schedule %s is deleted: task %s no longer declares it", name, task)
            else:  # another worker may load more tasks of this agent
                _log.warning(
                    "agent %s has no task %s here; if it was removed, run: "
                    "coordq schedule delete %s",
                    agent,
                    task,
                    name,
                )
