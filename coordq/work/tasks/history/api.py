"""`client.history`: tasks that have ended, statistics for each task name, and deploys."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from typing import Final

from coordq.base.durations import Duration
from coordq.base.ids import Id
from coordq.base.names import check_choice
from coordq.base.number_validation import check_range, whole
from coordq.base.untrusted_data import read_each
from coordq.engine import keys
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Argument
from coordq.engine.scan import scan_pairs
from coordq.errors import TaskNotFound
from coordq.work.tasks.calls.queries import check_task_id
from coordq.work.tasks.history import calls
from coordq.work.tasks.history.model import (
    AttemptFailure,
    Deploy,
    HistoryInfo,
    TaskSummary,
    read_deploy,
)
from coordq.work.tasks.history.stats import (
    RESOLUTIONS,
    CounterRow,
    Period,
    TaskNameStats,
    read_counter,
    summarize,
)
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.queues.stats import read_workers
from coordq.work.tasks.queues.worker_info import WorkerInfo

TASKS_MAX: Final = 10_000_000
BYTES_MAX: Final = 2**30
"""The upper limit for `max_bytes`. Lookups scan the history, so this also bounds their duration."""
AGE_MAX_S: Final = 366 * 86_400


def _still_runs(release: str, workers: list[WorkerInfo], *, despite: str) -> bool:
    """Returns whether a release has workers that a rollback to `despite` would have replaced.

    A group that runs other agents may keep its release, and does not count.
    """

    def agents_of(wanted: str) -> set[str]:
        return {agent.name for info in workers if info.release == wanted for agent in info.agents}

    newer = agents_of(release)
    older = agents_of(despite)
    return bool(newer & older if older else newer)


class AsyncHistoryAPI(AsyncAPIBase):
    """Summaries of ended tasks, which outlive their results. `client.tasks.list` lists them.

    By default, the history has the newest 100,000 tasks of the last seven days, in at most 32 MiB.
    """

    async def get(self, task_id: Id) -> TaskSummary:
        """Returns the summary of an ended task. After manual retries, this is the latest outcome.

        Raises:
            TaskNotFound: The task has not ended, or the history does not reach back to it.
        """
        summary = await find_summary(self._engine, task_id)
        if summary is None:
            checked_id = check_task_id(task_id)
            raise TaskNotFound(
                f"The history has no task {checked_id}: it has not ended, ended too long ago, or "
                "never existed. `coordq history info` shows how far back the history reaches.",
                id=checked_id,
            )
        return summary

    async def errors(self, task_id: Id) -> list[AttemptFailure]:
        """Returns the errors of a task's latest 25 attempts, oldest first.

        The task need not have ended. The list is empty for a task that is not known.
        """
        return list((await self._engine.run(calls.look_up_task(task_id))).errors)

    async def stats(self, period: Period = "hour") -> list[TaskNameStats]:
        """Returns the runs, errors, durations and cost of each task name, sorted by name.

        Statistics are stored separately, so the history's size and age limits do not affect them.

        Args:
            period: "hour" for the current minute and the 59 before it, or "day" for the current
                hour and the 23 before it. Defaults to "hour".

        Raises:
            InvalidOption: The period is neither "hour" nor "day".
        """
        check_choice("period", period, RESOLUTIONS)
        now_ms = await self._engine.now_ms()
        last_day = await self._read_counters("day", now_ms)
        rows = last_day if period == "day" else await self._read_counters(period, now_ms)
        return summarize(rows, last_day, await self.deploys())

    async def _read_counters(self, period: Period, now_ms: int) -> list[CounterRow]:
        letter, interval_ms, intervals = RESOLUTIONS[period]
        end = now_ms // interval_ms + 1
        rows = []
        for shard in range(self._shards):
            root = keys.root(self._namespace, shard)
            for number in range(end - intervals, end):
                key = keys.task_stats(root, letter, number)
                fields = await scan_pairs(self._engine, shard, "HSCAN", key)
                stored = [(name, amount, number * interval_ms) for name, amount in fields.items()]
                rows += read_each("counter", read_counter, stored)
        return rows

    async def deploys(self) -> list[Deploy]:
        """Returns the latest 200 deploys, oldest first.

        A deploy is recorded when a worker starts with a different release than its agents last ran.
        A return to an earlier release is listed once its workers have replaced the newer ones.
        """
        key = keys.deploys(keys.root(self._namespace, 0))
        entries = await self._engine.execute_text(0, "LRANGE", key, 0, -1)
        deploys = read_each("deploy", read_deploy, ([entry] for entry in reversed(entries)))
        releases = [deploy.release for deploy in deploys]
        if releases[2:] and releases[-1] in releases[:-2]:
            infos = [worker.typed_info for worker in await read_workers(self._engine)]
            if _still_runs(releases[-2], infos, despite=releases[-1]):
                deploys.pop()
        return deploys

    async def info(self) -> HistoryInfo:
        """Returns how many tasks the history has, how far back it reaches, and its bounds."""
        return calls.merge_infos(await self._engine.run_on_shards(calls.get_info))

    async def set(
        self,
        *,
        max_tasks: int | None = None,
        max_age: Duration | None = None,
        max_bytes: int | None = None,
    ) -> HistoryInfo:
        """Changes the history's limits for the whole namespace, and trims the history to match.

        The history is deleted in pages of 16 KiB, so each shard may exceed a limit by up to two
        pages.

        Args:
            max_tasks: The number of tasks to keep, up to 10,000,000.
            max_age: How long to keep tasks, from one second to 366 days. A longer time
                applies to the tasks that end from now on.
            max_bytes: How much memory the history may use, up to 1 GiB.

        Raises:
            InvalidOption: A bound is not valid.
        """
        settings: list[Argument] = []
        if max_tasks is not None:
            settings += ("max_tasks", whole("max_tasks", max_tasks, 0, TASKS_MAX))
        if max_age is not None:
            age_s = to_seconds("max_age", max_age)
            check_range("max_age", age_s, 1, AGE_MAX_S)
            settings += ("max_age_ms", round(age_s * 1000))
        if max_bytes is not None:
            settings += ("max_bytes", whole("max_bytes", max_bytes, 0, BYTES_MAX))
        for shard in range(self._shards):
            await self._engine.run(calls.set_bounds(shard, settings))
            deleted_pages = 1
            while deleted_pages:
                deleted_pages = await self._engine.run(calls.trim_history(shard))
        return await self.info()


async def find_summary(engine: AsyncEngine, task_id: Id) -> TaskSummary | None:
    """Returns the summary of an ended task, or None if the task is not in the history."""
    return (await engine.run(calls.look_up_task(task_id))).summary
