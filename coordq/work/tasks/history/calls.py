"""Calls that read the history."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from coordq.base.ids import Id, shard_of
from coordq.base.untrusted_data import read_each, read_ms
from coordq.engine.call import Argument, Call, paged
from coordq.work.tasks.calls.queries import check_task_id
from coordq.work.tasks.history.model import (
    AttemptFailure,
    HistoryInfo,
    TaskSummary,
    read_earlier_errors,
    read_summary,
)


class HistoryLookup(NamedTuple):
    """The result of looking up one task in the history."""

    summary: TaskSummary | None = None
    """The task's summary, or None if the task is unfinished or no longer in the history."""
    errors: tuple[AttemptFailure, ...] = ()
    started_ms: int = 0
    """When an unfinished task first ran; 0 until its first run has stopped."""
    duration_ms: int = 0
    """How long the earlier runs of an unfinished task's current attempt took."""


def look_up_task(task_id: Id) -> Call[HistoryLookup]:
    """Searches the history for a task. Raises TaskNotFound if the id is not valid."""
    checked_id = check_task_id(task_id)

    def read(reply: Any) -> HistoryLookup:
        _cursor, line, earlier_runs = reply
        found = read_each("the history of task", _read_lookup, [(checked_id, line, earlier_runs)])
        return found[0] if found else HistoryLookup()

    return paged("history/get", shard_of(checked_id), (checked_id,), read)


def _read_lookup(task_id: str, line: str | None, earlier_runs: str | None) -> HistoryLookup:
    if line:
        summary = read_summary(task_id, line)
        return HistoryLookup(summary, summary.errors)
    if not earlier_runs:
        return HistoryLookup()
    started, duration, _rest = earlier_runs.split(" ", 2)
    return HistoryLookup(
        None, read_earlier_errors(earlier_runs), read_ms(started), read_ms(duration)
    )


class ShardHistory(NamedTuple):
    """The history of one shard."""

    info: HistoryInfo
    has_dropped: bool
    """Whether any tasks have been trimmed from the shard's history."""


def get_info(shard: int) -> Call[ShardHistory]:
    """Reads how much the history of a shard holds."""

    def read(reply: Any) -> ShardHistory:
        tasks, size, since_ms, has_dropped, *bounds = reply
        return ShardHistory(HistoryInfo(tasks, size, since_ms, *bounds), bool(has_dropped))

    return Call("history/get_info", shard, (), read)


def merge_infos(shards: Sequence[ShardHistory]) -> HistoryInfo:
    """Combines the history info of all shards.

    If any shard has dropped old tasks, `since_ms` is the time after which no tasks are missing.
    """
    infos = [shard.info for shard in shards]
    starts = [info.since_ms for info in infos if info.since_ms]
    cuts = [shard.info.since_ms or 0 for shard in shards if shard.has_dropped]
    return replace(
        infos[0],
        tasks=sum(info.tasks for info in infos),
        bytes=sum(info.bytes for info in infos),
        since_ms=max(cuts) if cuts else min(starts, default=None),
    )


def set_bounds(shard: int, settings: Sequence[Argument]) -> Call[bool]:
    """Changes the limits of a shard's history. `settings` alternates between names and values."""
    return Call("history/set", shard, tuple(settings), bool)


def trim_history(shard: int) -> Call[int]:
    """Deletes history pages that exceed the limits. The reply is the number of pages deleted."""
    return Call("history/trim", shard, (), int)
