"""Searches the indexes of all states and shards, a bounded call at a time."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import heapq
from collections.abc import Sequence
from dataclasses import replace
from math import inf, isfinite
from typing import Final

from coordq.base.ids import shard_of
from coordq.base.number_validation import whole
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE
from coordq.engine.codes import FLAG, STATE
from coordq.engine.schema import read_time
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.listing import calls
from coordq.work.tasks.listing.calls import Scan
from coordq.work.tasks.listing.model import ScanRow, Selection, TaskPage, read_cursor, write_cursor
from coordq.work.tasks.model import HELD_RETRY_MAX_MS, Task, TaskState

UNFINISHED: Final = (STATE.WAITING, STATE.SCHEDULED, STATE.READY, STATE.RUNNING, STATE.SUSPENDED)
"""In the order of a task's life, so that a task that moves on during a search is still found."""
_SHOWN_ORDER: Final = (
    FLAG.HELD,
    STATE.RUNNING,
    STATE.SUSPENDED,
    STATE.READY,
    STATE.SCHEDULED,
    STATE.WAITING,
    STATE.FAILED,
    STATE.SUCCEEDED,
    STATE.CANCELLED,
)
_CALL_WORK: Final = 40
"""A call that stopped early counts as so many entries, since it may have seen only empty queues."""


async def read_specs(engine: AsyncEngine, ids: Sequence[str]) -> dict[str, Task]:
    """Reads tasks without their arguments and outcomes. Missing and damaged ones are left out."""
    found: dict[str, Task] = {}
    for unread in by_shard(ids):
        while unread:
            tasks = await engine.run(calls.get_specs(shard_of(unread[0]), unread))
            found |= {task.id: task for task in tasks if task and task.raw is None}
            del unread[: len(tasks)]
    return found


class AsyncTaskSearch:
    """One search through several sources.

    A source is the index of a state on a shard. Its name is `<letters of states> <shard>`.
    The held tasks have the letter FLAG.HELD.
    """

    def __init__(
        self, engine: AsyncEngine, wanted: Selection, *, ended: bool = True, errors: bool = False
    ) -> None:
        """Begins a search.

        Without `ended` it skips the tasks that have ended. With `errors` it reads their errors.
        """
        self._engine = engine
        self._wanted = wanted
        self._errors = errors
        if wanted.held:
            indexes = [FLAG.HELD]
        elif wanted.state:
            indexes = [wanted.state.letter]
        else:
            indexes = [*UNFINISHED, STATE.FAILED, STATE.SUCCEEDED + STATE.CANCELLED]
        self.positions = {
            f"{letters} {shard}": ""
            for letters in indexes
            if ended or wanted.held or letters in UNFINISHED
            for shard in range(engine.shards)
        }
        """Where to go on in each source that is not exhausted."""
        self.scanned = 0
        self._work = 0
        self._description = str(wanted)
        self.large_results = True
        """Whether the tasks of a page have their results, however large they are."""

    async def page(
        self, limit: int, cursor: str | None = None, max_scanned: int | None = None
    ) -> TaskPage:
        """Returns the next tasks. Raises InvalidOption, InvalidInput (invalid-cursor)."""
        whole("limit", limit)
        if cursor is not None:
            known = read_cursor(cursor, self._description)
            self.positions = {source: known[source] for source in self.positions if source in known}
        tasks_by_id: dict[str, Task] = {}
        while self._goes_on(max_scanned) and len(tasks_by_id) < limit:
            for task in await self._load(await self.next_rows(limit - len(tasks_by_id))):
                tasks_by_id.setdefault(task.id, task)
        tasks = sorted(tasks_by_id.values(), key=lambda task: _SHOWN_ORDER.index(task.state.letter))
        after = write_cursor(self.positions, self._description) if self.positions else None
        return TaskPage(tasks, after, self.scanned)

    async def rows(self, max_scanned: int | None = None) -> list[ScanRow]:
        """Returns the rows of all tasks that match, each once. Raises InvalidOption."""
        rows_by_id: dict[str, ScanRow] = {}
        while self._goes_on(max_scanned):
            rows_by_id |= {row.id: row for row in await self.next_rows()}
        return list(rows_by_id.values())

    def _goes_on(self, max_scanned: int | None) -> bool:
        may_scan_more = max_scanned is None or self._work < whole("max_scanned", max_scanned, 1)
        return may_scan_more and bool(self.positions)

    async def next_rows(self, limit: int | None = None) -> list[ScanRow]:
        """Reads each source once, and moves on by up to `limit` rows.

        The shards of a state that has ended are merged by time. All other sources take turns.
        """
        by_time = bool(limit and self._wanted.state and self._wanted.state.ended)
        sources = []
        for source, position in self.positions.items():
            scan = await self._scan(source, position, limit or PAGE)
            self.scanned += scan.scanned
            self._work += max(scan.scanned, _CALL_WORK if scan.position else 0)
            sources.append(_ranked_rows(source, scan, by_time=by_time))
        taken: list[ScanRow] = []
        is_full = False
        passed_over = set()  # sources whose next row belongs to the next page
        for _, _, source, row in heapq.merge(*sources):
            if source in passed_over or (row.id and is_full):
                passed_over.add(source)
                continue
            self.positions[source] = row.position
            if row.id:
                taken.append(row)
            elif not row.position:
                del self.positions[source]
            # After the last row that a shard has sent, its next one may be the newest of all.
            has_unread_rows = not row.id and bool(row.position)
            if len(taken) == limit or (by_time and has_unread_rows):
                is_full = True
        if by_time and taken and self._wanted.state is TaskState.FAILED:
            start = f"{taken[-1].since_ms} z"  # for shards without a row yet: skips later failures
            self.positions = {
                source: position or start for source, position in self.positions.items()
            }
        return taken

    async def _scan(self, source: str, position: str, want: int) -> Scan:
        letters, shard = source.split(" ")
        call = calls.list_tasks(
            int(shard), letters, self._wanted, position=position, want=want + 1, errors=self._errors
        )
        return await self._engine.run(call)

    async def _load(self, rows: Sequence[ScanRow]) -> list[Task]:
        """Reads the tasks of rows, except those that are gone or have left the wanted state."""
        tasks: dict[str, Task | None] = {}
        for shard in {row.shard for row in rows}:
            ids = [row.id for row in rows if row.shard == shard]
            while ids:
                call = calls.get_records(shard, ids[:PAGE], large=self.large_results)
                read = await self._engine.run(call)
                tasks |= zip(ids, read, strict=False)
                del ids[: len(read)]
        tasks |= await self._with_due_times([task for task in tasks.values() if task])
        in_order = (tasks[row.id] or calls.expired_task(row) for row in rows)
        return [task for task in in_order if task and self._wanted.matches_state(task)]

    async def _with_due_times(self, tasks: Sequence[Task]) -> dict[str, Task]:
        """Returns the scheduled tasks with `due_in_ms`, which their records do not have."""
        engine = self._engine
        scheduled = {task.id: task for task in tasks if task.state is TaskState.SCHEDULED}
        for ids in by_shard(list(scheduled)):
            shard = shard_of(ids[0])
            key = keys.due(keys.root(engine.namespace, shard))
            now_ms = read_time(await engine.execute(shard, "TIME"))
            scores = await engine.execute(shard, "ZMSCORE", key, *ids)
            for task_id, score in zip(ids, scores, strict=True):
                task = scheduled[task_id]
                left_ms = float(score or inf) - now_ms
                waits_for_code = task.held and left_ms > HELD_RETRY_MAX_MS
                if isfinite(left_ms) and not waits_for_code:
                    scheduled[task_id] = replace(task, due_in_ms=round(left_ms))
        return scheduled


def _ranked_rows(source: str, scan: Scan, *, by_time: bool) -> list[tuple[int, int, str, ScanRow]]:
    """Returns the rows of a scan, each after the keys by which all sources are merged.

    A last row without an id marks where the scan ended. It has no position if nothing is left.
    """
    end = ScanRow("", scan.last_ms, scan.position)
    state_order = _SHOWN_ORDER.index(source[0])
    ranked = []
    for turn, row in enumerate([*scan.rows, end]):
        rank = -row.since_ms if by_time else turn
        ranked.append((rank, state_order, source, row))
    return ranked
