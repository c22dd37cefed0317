"""Reads the output of a task and its descendants starting at a cursor.

Each task has its own output, stored on the task's shard. A cursor has one dot-separated part for
each task read so far: the last 8 characters of the task ID, the number of items read, and
optionally `r` followed by the run that wrote the last item.

If Redis loses items that were read, the reader drops that task's chunks and reads them again.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import reading
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import STATE
from coordq.engine.loop_local import LoopLocal
from coordq.errors import InvalidInput, NotFound
from coordq.work.journal.output.calls import OutputPosition
from coordq.work.journal.output.model import OutputItem
from coordq.work.journal.output.watcher import NextPage, OutputWatcher
from coordq.work.tasks.model import BY_LETTER, task_not_found

Watchers = list[LoopLocal[OutputWatcher]]
"""One watcher for each shard."""
_TAIL: Final = 8
_PART: Final = r"\w{8}\d{1,12}(r\d{1,12})?"
_CURSOR: Final = re.compile(rf"{_PART}(\.{_PART})*", re.ASCII)
_STEPS_MAX: Final = 100_000
"""The maximum number of step IDs that a reader remembers for one task.

Beyond this number, the reader stops tracking which of the task's steps have emitted output.
"""


def _parse_cursor(task_id: str, after: str) -> dict[str, str]:
    """Splits a cursor into a read position for each task. Raises InvalidInput.

    The keys are the last characters of the task IDs. The module docstring describes the format.
    """
    parts = after.split(".") if isinstance(after, str) and _CURSOR.fullmatch(after) else ()
    if after and not (parts and parts[0][:_TAIL] == task_id[-_TAIL:]):
        raise InvalidInput(
            f"{after!r:.80} is not a cursor of task {task_id}. Pass the cursor of an item of "
            "its stream, or none to read from the start.",
            code="invalid-cursor",
        )
    return {task_id[-_TAIL:]: "0"} | {part[:_TAIL]: part[_TAIL:] for part in parts}


class _StoredItem(NamedTuple):
    number: int
    run: str
    step: str
    position: int
    """The index within the step."""
    chunk: list[Any]
    """The chunk as the only element, or nothing for a drop."""


def _parse_entry(task_id: str, text: bytes) -> list[_StoredItem]:
    """Returns the items of one write. lua/tasks/emit.lua describes the format."""
    items: list[_StoredItem] = []
    with reading(f"The output of task {task_id}", id=task_id):
        first, run, *parts = read_json(text)
        for step, start, *chunks in parts:
            for index, chunk in enumerate([[one] for one in chunks] or [[]], start):
                items.append(_StoredItem(first + len(items), run, step, index, chunk))
    return items


class OutputReader:
    """The read state of one `client.tasks.stream` call."""

    def __init__(self, watchers: Watchers, task_id: str, after: str, *, children: bool) -> None:
        self._watchers = watchers
        self._root = task_id
        self._cursor = _parse_cursor(task_id, after)
        self._steps: dict[str, set[str]] = {}
        """Maps task IDs to the IDs of their steps that have emitted output.

        Only tasks whose output this reader has read from the beginning are included.
        """
        self._spawned = 0 if children else -1
        self._tasks: dict[str, OutputPosition] = {}
        self._parents: dict[str, str] = {}
        self._pages: dict[str, NextPage] = {}
        self._is_last_round = False
        self._add(task_id, task_id)

    async def read(self, timeout_s: float | None) -> Iterable[OutputItem]:
        """Waits for the next page of output from any of the tasks, and returns its items.

        The result may be empty, for example after a timeout.
        """
        if all(position.state not in {"", STATE.RUNNING} for position in self._tasks.values()):
            # All known tasks have ended. A child task may have been created or requeued since its
            # state was read, so check once more before ending the stream.
            unsure = [task for task in self._tasks.values() if task.state != STATE.SUCCEEDED]
            if self._is_last_round or all(position.task_id == self._root for position in unsure):
                return [self._end()]
            self._is_last_round = True
            for unsure_task in unsure:
                self._tasks[unsure_task.task_id] = unsure_task._replace(state="")
                self._pages.pop(unsure_task.task_id, None)
        for task_id, position in self._tasks.items():
            if task_id not in self._pages and position.state != STATE.SUCCEEDED:
                self._pages[task_id] = self._watchers[shard_of(task_id)].get().next_page(position)
        await asyncio.wait(self._pages.values(), timeout=timeout_s, return_when="FIRST_COMPLETED")
        done = next((task_id for task_id, page in self._pages.items() if page.done()), None)
        return () if done is None else await self._take_page(done)

    def _add(self, task_id: str, parent: str) -> None:
        if task_id in self._tasks:
            return
        read, _, run = self._cursor.get(task_id[-_TAIL:], "0").partition("r")
        self._tasks[task_id] = OutputPosition(task_id, int(read), "", self._spawned, run)
        self._parents[task_id] = parent
        if read == "0":
            self._steps[task_id] = set()

    async def _take_page(self, task_id: str) -> Iterable[OutputItem]:
        before = self._tasks[task_id]
        page = self._pages.pop(task_id).result()
        if isinstance(page, Exception):
            raise page.with_traceback(None)
        state, spawned, texts = page
        if state == "missing" and task_id == self._root:
            watcher = self._watchers[shard_of(task_id)].get()
            raise await watcher.explain_missing(task_not_found(task_id))
        if state == "undone":
            return self._start_again(task_id)
        if state in {"gap", "deleted"}:
            raise _lost(task_id, is_deleted=state == "deleted")
        if spawned != before.spawned:
            for child in await self._watchers[shard_of(task_id)].get().children(task_id):
                self._add(child, task_id)
        if texts or state == STATE.RUNNING:
            self._is_last_round = False
        self._tasks[task_id] = before._replace(state=state, spawned=spawned)
        items = (item for text in texts for item in _parse_entry(task_id, text))
        return (self._item(task_id, item) for item in items if item.number > before.read)

    def _start_again(self, task_id: str) -> Iterator[OutputItem]:
        """Yields "drop" items that retract all output read from a task, and restarts reading.

        This is needed when Redis has lost output, because the reader cannot tell which chunks are
        gone.
        """
        if task_id not in self._steps:
            raise NotFound(
                f"Output of task {task_id} that was read before is no longer stored, as after a "
                "failover in which Redis has lost writes. Discard it, and read without a cursor.",
                code="output-lost",
                id=task_id,
            )
        self._tasks[task_id] = OutputPosition(task_id, 0, "", self._spawned)
        steps = self._steps[task_id]
        while steps:
            step = steps.pop()
            # Each "drop" item retracts the output of one step. Reset the cursor only with the last
            # of these items, or a reader that resumed from an earlier item would miss the remaining
            # ones.
            if not steps:
                self._cursor[task_id[-_TAIL:]] = "0"
            yield OutputItem("drop", self._cursor_text(), task_id, step)

    def _item(self, task_id: str, item: _StoredItem) -> OutputItem:
        number, run, step, index, chunk = item
        self._tasks[task_id] = self._tasks[task_id]._replace(read=number, run=run)
        self._cursor[task_id[-_TAIL:]] = f"{number}r{run}"
        if (steps := self._steps.get(task_id)) is not None:
            steps.add(str(step))
            if len(steps) > _STEPS_MAX:
                del self._steps[task_id]
        kind: Final = "chunk" if chunk else "drop"
        return OutputItem(kind, self._cursor_text(), task_id, step, index, *chunk)

    def _end(self) -> OutputItem:
        for position in self._tasks.values():
            # Report a missing task's output as lost only if the task is known to have existed:
            # either some of its output was read, or its parent succeeded. A failed or cancelled
            # parent may never have created the child.
            parent = self._tasks[self._parents[position.task_id]]
            has_existed = position.read or parent.state == STATE.SUCCEEDED
            if position.state == "missing" and has_existed:
                raise _lost(position.task_id)
        state = BY_LETTER[self._tasks[self._root].state]
        return OutputItem("end", self._cursor_text(), self._root, state=state)

    def _cursor_text(self) -> str:
        return ".".join(f"{tail}{read}" for tail, read in self._cursor.items())


async def has_items_after(engine: AsyncEngine, task_id: str, cursor: str) -> bool:
    """Returns whether a task has stored output that comes after a cursor."""
    items_read, _, _ = _parse_cursor(task_id, cursor)[task_id[-_TAIL:]].partition("r")
    shard = shard_of(task_id)
    key = keys.output(keys.root(engine.namespace, shard), task_id)
    # Start after the marker that may follow the last item. See lua/tasks/lib/output_readers.lua.
    start = f"{int(items_read) + 1}-1"
    return bool(await engine.execute(shard, "XRANGE", key, start, "+", "COUNT", 1))


def _lost(task_id: str, *, is_deleted: bool = False) -> NotFound:
    why = "Redis was nearly full" if is_deleted else "it was more than a task keeps, or has expired"
    return NotFound(
        f"Output of task {task_id} is no longer stored: {why}. Use the task's result instead.",
        code="output-lost",
        id=task_id,
    )
