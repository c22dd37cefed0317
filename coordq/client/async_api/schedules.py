"""`client.schedules`: enqueue tasks at regular times."""

from __future__ import annotations

import builtins
import logging
from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.async_api.tasks import AsyncTaskHandle, AsyncTasksAPI
from coordq.client.operations import schedules
from coordq.engine.async_engine import AsyncEngine
from coordq.work.schedules.declared import build_schedule
from coordq.work.schedules.store import ScheduleView

if TYPE_CHECKING:
    from coordq.work.handlers.task_function import TaskFunction

_log = logging.getLogger("coordq.schedules")


class AsyncSchedulesAPI(AsyncAPIBase):
    """The schedules of a namespace. A supervisor enqueues their tasks."""

    def __init__(self, engine: AsyncEngine, tasks: AsyncTasksAPI) -> None:
        super().__init__(engine)
        self._tasks = tasks

    async def add(
        self,
        name: str,
        task: str | TaskFunction[..., Any],
        args: Mapping[str, Any] | None = None,
        /,
        *,
        paused: bool = False,
        replace: bool | None = None,
        **options: Any,
    ) -> ScheduleView:
        """Adds a schedule. Adding the same one again changes nothing.

        Logs a warning if no supervisor runs to fire it.

        task: a name, or a task function, which checks `args` and brings its queue and options.
        every, cron: when it runs: an interval (seconds, a timedelta or "5m"), or five cron fields.
        tz: time zone of cron. Default: "UTC".
        overlap: skip, queue or cancel-oldest, when the last task has not ended.
        missed: skip, one or all, of the runs that no supervisor was there for. With all
            they run one after the other, unless overlap is queue.
        start, end, jitter: when it begins and ends, and a random delay.
        paused: it waits for `resume`.
        replace: whether it replaces another schedule of this name, whose history and due runs it
            keeps. Default: only one of the same task.
        Other options are those of coordq.TaskOptions, for each task.

        Raises InvalidInput (invalid-schedule) and other InvalidInput, Conflict, RedisFull,
        RedisUnreachable.
        """
        schedule = build_schedule(name, task, args, options)
        view = await self._run(
            schedules.add(self._shards, schedule, paused=paused, may_replace=replace)
        )
        if view.warning:
            _log.warning("schedule %s: %s", name, view.warning)
        return view

    async def list(self) -> builtins.list[ScheduleView]:
        """Returns all schedules, by name."""
        return await self._run(schedules.list_schedules(self._shards))

    async def get(self, name: str) -> ScheduleView:
        """Returns a schedule and its last runs.

        Raises NotFound (schedule-not-found), UnrecognizedData.
        """
        return await self._run(schedules.get(self._shards, name))

    async def pause(self, name: str) -> ScheduleView:
        """Enqueues nothing until the schedule is resumed. Raises NotFound (schedule-not-found)."""
        return await self._run(schedules.pause(self._shards, name, paused=True))

    async def resume(self, name: str) -> ScheduleView:
        """Resumes a schedule. Runs that were due before the pause stay due; later ones do not."""
        return await self._run(schedules.pause(self._shards, name, paused=False))

    async def trigger(self, name: str) -> AsyncTaskHandle[Any]:
        """Enqueues the task now, also of a paused schedule.

        Raises NotFound (schedule-not-found), QueueFull, ReadOnly.
        """
        enqueued = await self._run(schedules.trigger(self._namespace, self._shards, name))
        return AsyncTaskHandle(self._tasks, enqueued)

    async def delete(self, name: str) -> None:
        """Deletes a schedule. Tasks that it has enqueued stay.

        Raises NotFound (schedule-not-found).
        """
        await self._run(schedules.delete_schedule(self._shards, name))

    async def next_runs(self, name: str, limit: int = 5) -> builtins.list[datetime]:
        """Returns the next runs in the schedule's time zone; for a paused one, as if resumed."""
        return await self._run(schedules.next_runs(self._shards, name, limit))
