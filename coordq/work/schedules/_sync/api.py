# Generated from ../api.py by scripts/generate: do not edit.
"""`client.schedules`: enqueue tasks at regular times."""

from __future__ import annotations

import builtins
import logging
from collections.abc import Mapping
from datetime import datetime
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Self

from coordq.base import inline
from coordq.base.names import check_name
from coordq.base.number_validation import whole
from coordq.engine._sync.api_base import APIBase
from coordq.engine.sync_engine import Engine
from coordq.errors import QueueFull
from coordq.work._sync.api import TaskHandle, TasksAPI
from coordq.work.schedules import calls, occurrences
from coordq.work.schedules._sync import operations
from coordq.work.schedules._sync.operations import read_existing, with_warnings
from coordq.work.schedules.calls import ScheduleView, due_occurrences_ms
from coordq.work.schedules.changes import change_call
from coordq.work.schedules.declared import build_schedule, refuse_unique_key
from coordq.work.schedules.model import Schedule
from coordq.work.tasks.calls.enqueue import EnqueueResult
from coordq.work.tasks.catalog._sync.cache import CatalogCache
from coordq.work.tasks.origin import current_tenant
from coordq.work.tasks.shards._sync.api import find_room
from coordq.work.tasks.shards.calls import full_error, room_for
from coordq.work.tasks.shards.placement import shard_of_schedule

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.handlers.task_function import TaskFunction

_log = logging.getLogger("coordq.schedules")
SHOWN_MAX: Final = 10_000


class SchedulesAPI(APIBase):
    """The schedules of a namespace. Workers or the leading supervisor enqueue their tasks.

    The leading supervisor does so even while no worker is running. When the process that fires
    schedules stops, another one takes over after a few seconds, and a schedule with a shorter
    interval misses runs. A worker with `--burst` enqueues only the runs that are due when it
    starts, and the workers of tests fire no schedules.

    To run a flow on a schedule, let the task call `ctx.client.flows.run` in a step.

    **Cron expressions** have five fields, or are a name such as `@daily`. `0 9 L * *` is the last
    day of the month, and `0 9 * * mon#1` the first Monday. A step starts again in each hour, so
    `*/45` means the minutes 0 and 45. For a run every 45 or 90 minutes, use an interval, which
    restarts do not shift.

    If daylight saving time skips 02:30, a task for that time runs at 03:00. If 02:30 occurs twice,
    it runs the first time. An expression whose minute or hour begins with `*` follows the clock
    instead, so `*/15 * * * *` keeps its 15 minutes through the change. If the clock of Redis steps
    back by five minutes or more, such an expression fires again in the repeated minutes.

    **Changes** keep a schedule's past runs, its pause and the runs that are due. A new interval
    counts from the change. Deleting or renaming a schedule skips the runs that were already due.

    **Schedules in a decorator** follow the workers that are running:

    - A schedule exists as long as any running worker declares it, and is deleted a few seconds
      after the last one has been replaced. A worker that was killed counts as running for up to 30
      seconds.
    - The declaration of the worker that started last applies. So a rollback works like a deploy,
      and an old pod that restarts during a rollout overrides the schedule only until it stops. A
      large fleet can then take half a minute to switch to the next declaration.
    - While no worker with a schedule's code is running, the schedule is neither changed nor
      deleted.
    - A schedule that was deleted while it was paused, and is declared again within a week, comes
      back paused.
    """

    def __init__(self, engine: Engine, tasks: TasksAPI) -> None:
        super().__init__(engine)
        self._tasks = tasks

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client.engine, client.tasks)

    def add(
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
        """Adds a schedule. Adding an identical schedule again has no effect.

        Args:
            task: A task name, or a task function, in which case `args` are validated. The task's
                declared options apply.
            paused: Whether the schedule starts out paused.
            replace: Whether to replace a schedule with the same name, keeping its past and due
                runs. By default, it is replaced only if it has the same task and tenant.
            **options: The options for each task, as in `coordq.TaskOptionsDict`. In a handler,
                `tenant` defaults to the handler's own.

        Keyword Args:
            every (Duration): The interval between runs, such as 30 or "5m".
            cron (str): Five cron fields, instead of `every`.
            tz (str | ZoneInfo): Time zone of cron. By default UTC.
            overlap (str): What to do if the previous task has not ended: skip, queue or
                cancel-oldest. Required for a task that declares `unique`, which schedules ignore.
            missed (str): How many of the runs that were missed during downtime to catch up on: skip
                (none), one or all. With all, they run oldest first, and one after the other unless
                overlap is queue.
            start (datetime): When the schedule begins.
            end (datetime): When the schedule ends.
            jitter (Duration): The longest random delay that is added to each run.

        Raises:
            InvalidInput: The schedule or an option is not valid.
            Conflict: Another task or tenant has a schedule of this name, see `replace`.
            RedisFull: Redis has no memory left.
            RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
        """
        tenant = "" if options.get("tenant") else self._inherited_tenant(task)
        schedule = build_schedule(name, task, args, options, inherited_tenant=tenant)
        if "overlap" not in options:
            self._refuse_unique_key(task, schedule)
        view = operations.add(self._engine, schedule, paused=paused, may_replace=replace)
        if view.warning:
            _log.warning("schedule %s: %s", name, view.warning)
        return view

    def _inherited_tenant(self, task: str | TaskFunction[..., Any]) -> str:
        """Returns the tenant that a new schedule inherits from the calling handler.

        Returns "" if the task declares its own tenant in the catalog.
        """
        tenant = current_tenant()
        if tenant and isinstance(task, str):
            declared = CatalogCache(self._engine).resolve(task, {})
            return tenant if declared.get("tenant") is None else ""
        return tenant

    def _refuse_unique_key(self, task: str | TaskFunction[..., Any], schedule: Schedule) -> None:
        if isinstance(task, str):
            declared = CatalogCache(self._engine).resolve(task, schedule.options)
        else:
            declared = task.handler.declared_options
        advice = 'pass overlap="skip", or --overlap skip on the command line'
        refuse_unique_key(schedule.task, declared, advice)

    def list(self) -> builtins.list[ScheduleView]:
        """Returns all schedules, sorted by name."""
        return operations.list_schedules(self._engine)

    def get(self, name: str) -> ScheduleView:
        """Returns a schedule and its last runs.

        Raises:
            NotFound: There is no such schedule (`schedule-not-found`).
            UnrecognizedData: The stored data cannot be read by this version.
        """
        return operations.get(self._engine, name)

    def pause(self, name: str) -> ScheduleView:
        """Pauses a schedule until it is resumed. Raises NotFound (schedule-not-found)."""
        return self._pause(name, paused=True)

    def _pause(self, name: str, *, paused: bool) -> ScheduleView:
        """Pauses or resumes a schedule. Runs during a pause do not count as missed.

        Raises:
            NotFound: If there is no such schedule (`schedule-not-found`).
        """
        shard = shard_of_schedule(check_name("schedule", name), self._shards)
        while True:
            page, view = read_existing(self._engine, name)
            if view.paused == paused:
                (unchanged,) = with_warnings(page)
                return unchanged
            call = change_call(shard, view.schedule, view, now_ms=page.now_ms, paused=paused)
            new_version = self._engine.run(call)
            if new_version is not None:  # None means a concurrent change, so try again.
                return operations.get(self._engine, name)

    def resume(self, name: str) -> ScheduleView:
        """Resumes a schedule.

        Runs that were due before the pause stay due. Runs that fell within the pause are skipped.
        """
        return self._pause(name, paused=False)

    def trigger(self, name: str) -> TaskHandle[Any]:
        """Enqueues the schedule's task now, even if the schedule is paused.

        Raises:
            NotFound: There is no such schedule (`schedule-not-found`).
            QueueFull: The queue is at its `max_backlog` or `max_bytes`.
            ReadOnly: The fleet is in read-only mode.
        """
        shard = shard_of_schedule(check_name("schedule", name), self._shards)
        while True:
            _, view = read_existing(self._engine, name)
            view = operations.with_declared_options(self._engine, view)
            try:
                done = self._engine.run(calls.run_schedule(view, shard=shard))
            except QueueFull as error:
                if self._shards == 1:
                    raise
                # Move free capacity from other shards to this shard, and try again. A queue's
                # capacity is split among the shards, so only this shard's part may be full.
                request = view.schedule.task_request(0, shard=shard)
                if full := find_room(self._engine, room_for([request])):
                    raise full_error(full, request.template.spec.queue) from error
                continue
            if done.outcome == "fired":
                if inline.runner is not None:
                    inline.runner.after_enqueue(self._engine)
                return TaskHandle(self._tasks, EnqueueResult(done.detail))

    def delete(self, name: str) -> None:
        """Deletes a schedule. Tasks that it has enqueued stay.

        A schedule that a running worker declares in its code comes back within seconds. Pause it
        instead.

        Raises:
            NotFound: There is no such schedule (`schedule-not-found`).
        """
        operations.delete_schedule(self._engine, name)

    def next_runs(self, name: str, limit: int = 5) -> builtins.list[datetime]:
        """Returns the next run times in the schedule's time zone, ignoring any pause."""
        whole("limit", limit)
        page, view = read_existing(self._engine, name)
        return _upcoming(view, now_ms=page.now_ms, amount=limit)


def _upcoming(view: ScheduleView, *, now_ms: int, amount: int) -> list[datetime]:
    """Returns the next runs of a schedule, in its time zone."""
    due = due_occurrences_ms(view, now_ms)[:1]
    rest = occurrences.occurrences_after(view.schedule, anchor_ms=view.anchor_ms, after_ms=now_ms)
    wanted = min(amount, SHOWN_MAX)
    upcoming = [*due, *islice(rest, wanted)][:wanted]
    return [view.schedule.occurrence_time(occurrence_ms) for occurrence_ms in upcoming]
