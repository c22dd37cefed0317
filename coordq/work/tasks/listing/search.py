"""Searches for tasks across all states and shards, limiting the work of each Redis call."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from math import inf, isfinite
from typing import Final

from coordq.base.ids import shard_of
from coordq.base.number_validation import whole
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE
from coordq.engine.codes import TASKS
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.listing import calls
from coordq.work.tasks.listing.model import Selection, TaskPage
from coordq.work.tasks.listing.sources import (
    SHOWN_ORDER,
    START,
    Position,
    Scan,
    ScanRow,
    Source,
    TaskIndex,
    merge_scans,
    read_cursor,
    write_cursor,
)
from coordq.work.tasks.model import Task, TaskState

_UNFINISHED: Final = (
    TaskIndex.WAITING,
    TaskIndex.SCHEDULED,
    TaskIndex.READY,
    TaskIndex.RUNNING,
    TaskIndex.SUSPENDED,
)
"""The indexes of unfinished tasks, in lifecycle order.

A task that advances during a search thus moves to an index that has yet to be scanned.
"""
_CALL_WORK: Final = 100
"""The minimum number of entries that each script call counts toward `max_scanned`.

Even a call that finds only empty queues takes time.
"""


async def read_specs(engine: AsyncEngine, ids: Sequence[str]) -> dict[str, Task]:
    """Reads tasks without their arguments and outcomes. Missing and damaged ones are left out."""
    found: dict[str, Task] = {}
    for unread in by_shard(ids):
        while unread:
            tasks = await engine.run(calls.get_specs(shard_of(unread[0]), unread))
            found |= {task.id: task for task in tasks if task and task.raw is None}
            del unread[: len(tasks)]
    return found


def _indexes_to_search(wanted: Selection, *, ended: bool) -> list[TaskIndex]:
    if wanted.held:
        return [TaskIndex.HELD]
    if wanted.state:
        indexes = [TaskIndex(wanted.state.letter)]
    else:
        indexes = [*_UNFINISHED, TaskIndex.FAILED, TaskIndex.SUCCEEDED_OR_CANCELLED]
    return [index for index in indexes if ended or index in _UNFINISHED]


class AsyncTaskSearch:
    """One search through the indexes of all shards. It remembers its position in each of them.

    Args:
        wanted: The filters.
        ended: Whether to include tasks that have ended.
        errors: Whether to include each task's error in its row.
    """

    def __init__(
        self, engine: AsyncEngine, wanted: Selection, *, ended: bool = True, errors: bool = False
    ) -> None:
        self._engine = engine
        self._wanted = wanted
        self._errors = errors
        self._positions = {
            Source(index, shard): START
            for index in _indexes_to_search(wanted, ended=ended)
            for shard in range(engine.shards)
        }
        """The scan position in each index on each shard. Fully read indexes are removed."""
        self._scanned = 0
        self._work = 0
        """The scan cost so far, which is compared with `max_scanned`. See _CALL_WORK."""
        self.large_results = True
        """Whether pages include large results. If False, they are left out."""
        self.where: Callable[[Task], bool] | None = None
        """An additional filter, which is called with the tasks that pass the other filters."""

    @property
    def is_exhausted(self) -> bool:
        """Whether every index on every shard has been read to its end."""
        return not self._positions

    async def page(
        self, limit: int, cursor: str | None = None, max_scanned: int | None = None
    ) -> TaskPage:
        """Returns the next tasks. Raises InvalidOption, InvalidInput (invalid-cursor)."""
        whole("limit", limit)
        if cursor is not None:
            self._resume(cursor)
        found: dict[str, Task] = {}
        while self._may_continue(max_scanned) and len(found) < limit:
            rows = await self.next_rows(limit - len(found))
            for task in await self._load(rows):
                found.setdefault(task.id, task)
        tasks = sorted(found.values(), key=lambda task: SHOWN_ORDER[TaskIndex(task.state.letter)])
        next_cursor = None if self.is_exhausted else write_cursor(self._positions, self._wanted)
        return TaskPage(tasks, next_cursor, self._scanned)

    async def rows(self, max_scanned: int | None = None) -> list[ScanRow]:
        """Returns the rows of all tasks that match, each once. Raises InvalidOption."""
        rows_by_id: dict[str, ScanRow] = {}
        while self._may_continue(max_scanned):
            rows_by_id |= {row.id: row for row in await self.next_rows()}
        return list(rows_by_id.values())

    async def ids(self, *, except_name: str = "") -> list[str]:
        """Returns the IDs of all tasks that match, each once, in much less memory than `rows`."""
        ids: dict[str, None] = {}
        while not self.is_exhausted:
            ids |= {row.id: None for row in await self.next_rows() if row.name != except_name}
        return list(ids)

    async def next_rows(self, limit: int | None = None) -> list[ScanRow]:
        """Scans one page of each index on each shard, and returns up to `limit` rows.

        When filtering by an ended state, the rows are sorted newest first across all shards.
        """
        state = self._wanted.state
        by_time = bool(limit and state and state.ended)
        scans = {source: await self._scan(source, limit or PAGE) for source in self._positions}
        merged = merge_scans(scans, limit, by_time=by_time)
        self._advance(merged.positions)
        if by_time and merged.rows and state is TaskState.FAILED:
            self._skip_failures_after(merged.rows[-1].since_ms)
        return merged.rows

    def _resume(self, cursor: str) -> None:
        saved = read_cursor(cursor, self._wanted)
        self._positions = {source: saved[source] for source in self._positions if source in saved}

    def _may_continue(self, max_scanned: int | None) -> bool:
        may_scan_more = max_scanned is None or self._work < whole("max_scanned", max_scanned, 1)
        return may_scan_more and not self.is_exhausted

    async def _scan(self, source: Source, limit: int) -> Scan:
        position = self._positions[source]
        needs_records = self.where is not None or self._wanted.retrying
        # Request one extra row, to find out whether there is a next page. A filter that needs the
        # records may reject most rows, so it gets as many as one call returns.
        want = PAGE if needs_records else limit + 1
        call = calls.list_tasks(
            source, self._wanted, position=position, want=want, errors=self._errors
        )
        scan = await self._engine.run(call)
        self._scanned += scan.scanned
        self._work += scan.scanned if scan.position is None else max(scan.scanned, _CALL_WORK)
        return await self._filter_by_records(scan) if needs_records else scan

    async def _filter_by_records(self, scan: Scan) -> Scan:
        """Applies the filters that the scripts cannot apply.

        This happens before the scans are merged, so that only matching rows fill a page.
        """
        where = self.where
        tasks = await self._load(scan.rows, with_arguments=where is not None)
        matching = {task.id for task in tasks if where is None or where(task)}
        return scan._replace(rows=[row for row in scan.rows if row.id in matching])

    def _advance(self, positions: Mapping[Source, Position | None]) -> None:
        for source, position in positions.items():
            if position is None:
                del self._positions[source]
            else:
                self._positions[source] = position

    def _skip_failures_after(self, failed_ms: int) -> None:
        """Keeps tasks that fail between two page requests from appearing out of order.

        Dead letters are listed newest first, and `failed_ms` is the time of the current page's last
        row. A shard that has returned no rows yet would start the next page with its newest dead
        letter. This makes such shards start at `failed_ms` instead.
        """
        for source, position in self._positions.items():
            if position == START:
                self._positions[source] = calls.dead_letters_up_to(failed_ms)

    async def _load(self, rows: Sequence[ScanRow], *, with_arguments: bool = False) -> list[Task]:
        """Reads each row's task, skipping tasks that were deleted or are now in another state."""
        tasks = await self._read_records(rows, with_arguments=with_arguments)
        tasks |= await self._with_due_times(tasks.values())
        in_order = (tasks.get(row.id) or calls.expired_task(row) for row in rows)
        return [task for task in in_order if task and self._wanted.matches_state(task)]

    async def _read_records(
        self, rows: Sequence[ScanRow], *, with_arguments: bool
    ) -> dict[str, Task]:
        """Returns the tasks that still have a record, by id."""
        found: dict[str, Task] = {}
        for shard in {row.shard for row in rows}:
            unread = [row.id for row in rows if row.shard == shard]
            while unread:
                if with_arguments:
                    call = calls.get_with_arguments(shard, unread[:PAGE])
                else:
                    call = calls.get_records(shard, unread[:PAGE], large=self.large_results)
                tasks = await self._engine.run(call)
                found |= {task.id: task for task in tasks if task}
                del unread[: len(tasks)]
                # Count each full reply, so that `max_scanned` also limits the bytes that are read.
                if unread:
                    self._work += _CALL_WORK
        return found

    async def _with_due_times(self, tasks: Iterable[Task]) -> dict[str, Task]:
        """Returns the scheduled tasks with `due_in_ms` filled in from the `due` index."""
        engine = self._engine
        scheduled = {task.id: task for task in tasks if task.state is TaskState.SCHEDULED}
        for ids in by_shard(list(scheduled)):
            shard = shard_of(ids[0])
            key = keys.due(keys.root(engine.namespace, shard))
            now_ms = await engine.now_ms(shard)
            scores = await engine.execute(shard, "ZMSCORE", key, *ids)
            for task_id, score in zip(ids, scores, strict=True):
                task = scheduled[task_id]
                left_ms = float(score or inf) - now_ms
                waits_for_code = task.held and left_ms > TASKS.HELD_RETRY_MAX_MS
                if isfinite(left_ms) and not waits_for_code:
                    scheduled[task_id] = replace(task, due_in_ms=round(left_ms))
        return scheduled
