"""Reads the output of a task and its descendants starting at a cursor.

Each task has its own output, stored on the task's shard. A cursor has one dot-separated part for
each task read so far: the last 8 characters of the task ID, the number of items read, and
optionally `r` followed by the run that wrote the last item.

If Redis loses items that were read, the reader drops that task's chunks and reads them again.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import re
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import reading
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import STATE
from coordq.engine.loop_local import LoopLocal
from coordq.errors import InvalidInput, NotFound
from coordq.work.journal.api import get_children
from coordq.work.journal.output.calls import OutputPage, OutputPosition
from coordq.work.journal.output.model import OutputItem
from coordq.work.journal.output.watcher import NextPage, OutputWatcher
from coordq.work.tasks.model import BY_LETTER, task_not_found

Watchers = list[LoopLocal[OutputWatcher]]
"""One watcher for each shard."""
_TAIL: Final = 8
_PART: Final = r"\w{8}\d{1,12}(r\d{1,12})?"
_CURSOR: Final = re.compile(rf"{_PART}(\.{_PART})*", re.ASCII)
_CLOCK_WAIT_S: Final = 0.01
"""The pause between reads while one shard's clock has yet to reach the time of the next item."""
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


class StoredItem(NamedTuple):
    """An item that has been fetched, and waits for its turn."""

    time_us: int
    read: str
    """The position in its source after this item, as the cursor has it."""
    fields: dict[str, Any]
    """The fields of the `OutputItem`, without the cursor and the time."""


@dataclass(slots=True, eq=False)
class ItemSource:
    """A task's output, or one shard's part of a job's log."""

    label: str
    """The name of its part in the cursor."""
    position: OutputPosition
    """The position after the items that have been fetched."""
    parent: str
    steps: set[str] | None
    """The steps that have emitted output, or None unless it was read from the beginning."""
    items: deque[StoredItem] = field(default_factory=deque)
    read_us: float = 0
    """The time before which every item has been fetched."""
    page: NextPage | None = None
    hurried_for_us: int = -1
    """The time of the item for which the source was last asked to answer at once."""


class OutputReader:
    """The read state of one `client.tasks.stream` call. It merges its sources by time."""

    def __init__(self, watchers: Watchers, task_id: str, after: str, *, children: bool) -> None:
        self._watchers = watchers
        self.root = task_id
        self.reads_one_task = not children
        self._cursor = _parse_cursor(task_id, after)
        self._spawned = 0 if children else -1
        self._sources: dict[str, ItemSource] = {}
        self._is_last_round = False
        self._first = self._add_task(task_id, task_id)

    async def read(self, timeout_s: float | None) -> Iterable[OutputItem]:
        """Waits for the next pages of output, and returns the items whose turn has come.

        The result may be empty, for example after a timeout.
        """
        if not any(source.items for source in self._sources.values()) and (
            end := await self._find_end()
        ):
            return [end]
        is_clock_behind = self._request_pages()
        pages = {source: source.page for source in self._sources.values() if source.page}
        await asyncio.wait(pages.values(), timeout=timeout_s, return_when="FIRST_COMPLETED")
        for source, page in pages.items():
            if page.done():
                source.page = None
                await self._take_page(source, page.result())
        if is_clock_behind:
            await asyncio.sleep(_CLOCK_WAIT_S)
        return self._merge()

    def _request_pages(self) -> bool:
        """Requests the missing pages. Returns whether an item is held up for the second time."""
        heads = [source.items[0].time_us for source in self._sources.values() if source.items]
        next_us = min(heads, default=-1)
        is_repeat = False
        for source in self._sources.values():
            position = source.position
            if source.items or position.state == STATE.SUCCEEDED:
                continue
            if position.state and self._complete_until(source) <= next_us:
                # It may have an earlier item. Without a state, Redis answers even if it has none.
                source.position = position._replace(state="")
                source.page = None
                is_repeat |= source.hurried_for_us == next_us
                source.hurried_for_us = next_us
            if source.page is None:
                source.page = self._watchers[position.shard].get().next_page(source.position)
        return is_repeat

    def _complete_until(self, source: ItemSource) -> float:
        """Returns the time before which a source is taken to have no further item."""
        # Asking every descendant again for each live item would cost too much.
        return math.inf if source.read_us else 0

    def _merge(self) -> Iterator[OutputItem]:
        """Yields the fetched items by time, until a source that has none might have the next."""
        sources = list(self._sources.values())
        drained = (self._complete_until(source) for source in sources if not source.items)
        until_us = min(drained, default=math.inf)
        heads = sorted((one.items[0].time_us, at) for at, one in enumerate(sources) if one.items)
        while heads and heads[0][0] < until_us:
            _, at = heapq.heappop(heads)
            source = sources[at]
            time_us, self._cursor[source.label], fields = source.items.popleft()
            if source.items:
                heapq.heappush(heads, (source.items[0].time_us, at))
            else:
                until_us = min(until_us, self._complete_until(source))
            yield OutputItem(cursor=self._cursor_text(), time_ms=time_us // 1000, **fields)

    def _add_task(self, task_id: str, parent: str) -> ItemSource:
        return self._add(task_id, task_id[-_TAIL:], parent)

    def _add(self, task_id: str, label: str, parent: str, log: int = -1) -> ItemSource:
        name = task_id if log < 0 else label
        if name not in self._sources:
            read, _, run = self._cursor.get(label, "0").partition("r")
            position = OutputPosition(task_id, int(read), "", self._spawned, run, log)
            steps: set[str] | None = set() if read == "0" and log < 0 else None
            self._sources[name] = ItemSource(label, position, parent, steps)
        return self._sources[name]

    async def _take_page(self, source: ItemSource, page: OutputPage | Exception) -> None:
        if isinstance(page, Exception):
            raise page.with_traceback(None)
        before = source.position
        task_id = before.task_id
        watcher = self._watchers[before.shard].get()
        state, spawned, texts, source.read_us = page
        if state == "missing" and source is self._first:
            state = await self._state_of_missing_root()
        if state == "undone":
            self._start_again(source)
            return
        if state in {"gap", "deleted"}:
            raise self._lost(task_id, is_deleted=state == "deleted")
        if spawned != before.spawned:
            for child in (await watcher.query(partial(get_children, task_id=task_id))).values():
                self._add_task(child, task_id)
        if texts or state == STATE.RUNNING:
            self._is_last_round = False
        source.position = before._replace(state=state, spawned=spawned)
        for text in texts:
            await self._take_entry(source, text)

    async def _take_entry(self, source: ItemSource, text: bytes) -> None:
        """Adds the new items of one write. lua/tasks/emit.lua describes the format."""
        position = source.position
        items, _, about = text.partition(b"\n")
        stamp, _, about = about.partition(b" ")
        with reading(f"The output of task {position.task_id}", id=position.task_id):
            time_us = int(stamp or 0)
            first, run, *parts = read_json(items)
            shared = await self._describe(source, about)
            listed = [shared | chunk for part in parts for chunk in _chunks_of(*part)] or [shared]
            for number, fields in enumerate(listed, first):
                if number > position.read:
                    source.items.append(StoredItem(time_us, f"{number}r{run}", fields))
            source.position = position._replace(read=first + len(listed) - 1, run=run)
        if source.steps is not None:
            source.steps.update(str(part[0]) for part in parts)
            if len(source.steps) > _STEPS_MAX:
                source.steps = None

    async def _describe(self, source: ItemSource, about: bytes) -> dict[str, Any]:
        """Returns the fields that the items of an entry share. `about` lacks the entry's time."""
        agent = "" if about == b"-" else about.decode()
        return {"kind": "chunk", "task_id": source.position.task_id, "agent": agent}

    async def _state_of_missing_root(self) -> str:
        """Raises TaskNotFound, since nothing can be read without the task."""
        shard = shard_of(self.root)
        error = task_not_found(self.root)
        watcher = self._watchers[shard].get()
        raise await watcher.query(lambda engine: engine.explain_missing(shard, error))

    def _start_again(self, source: ItemSource) -> None:
        """Adds "drop" items that retract all output read from a task, and restarts reading.

        This is needed when Redis has lost output, because the reader cannot tell which chunks are
        gone.
        """
        task_id = source.position.task_id
        if source.steps is None:
            raise NotFound(
                f"Output of task {task_id} that was read before is no longer stored, as after a "
                "failover in which Redis has lost writes. Discard it, and read without a cursor.",
                code="output-lost",
                id=task_id,
            )
        source.position = OutputPosition(task_id, 0, "", self._spawned)
        while source.steps:
            drop = {"kind": "drop", "task_id": task_id, "step": source.steps.pop()}
            # Each "drop" item retracts the output of one step. Reset the cursor only with the last
            # of these items, or a reader that resumed from an earlier item would miss the remaining
            # ones.
            read = self._cursor[source.label] if source.steps else "0"
            source.items.append(StoredItem(0, read, drop))

    async def _find_end(self) -> OutputItem | None:
        """Returns the last item if all tasks have ended."""
        sources = self._sources.values()
        if any(source.position.state in {"", STATE.RUNNING} for source in sources):
            return None
        # All known tasks have ended. A child task may have been created or requeued since its state
        # was read, so check once more before ending the stream.
        unsure = [source for source in sources if source.position.state != STATE.SUCCEEDED]
        if not self._is_last_round and any(source is not self._first for source in unsure):
            self._is_last_round = True
            for source in unsure:
                source.position = source.position._replace(state="")
                source.page = None
            return None
        for source in sources:
            # Report a missing task's output as lost only if the task is known to have existed:
            # either some of its output was read, or its parent succeeded. A failed or cancelled
            # parent may never have created the child.
            parent = self._sources[source.parent].position
            has_existed = source.position.read or parent.state == STATE.SUCCEEDED
            if source.position.state == "missing" and has_existed:
                raise self._lost(source.position.task_id)
        state = BY_LETTER[self._first.position.state]
        return OutputItem("end", self._cursor_text(), self.root, state=state)

    def _cursor_text(self) -> str:
        return ".".join(f"{tail}{read}" for tail, read in self._cursor.items())

    def _lost(self, task_id: str, *, is_deleted: bool = False) -> NotFound:
        why = (
            "Redis was nearly full"
            if is_deleted
            else "it was more than a task keeps, or has expired"
        )
        return NotFound(
            f"Output of task {task_id} is no longer stored: {why}. Use the task's result instead.",
            code="output-lost",
            id=task_id,
        )


def _chunks_of(step: str, start: int, *chunks: Any) -> list[dict[str, Any]]:
    """Returns the fields of the items in one part of a write. A part without chunks is a drop."""
    if not chunks:
        return [{"kind": "drop", "step": step, "index": start}]
    return [{"step": step, "index": at, "chunk": one} for at, one in enumerate(chunks, start)]


async def has_items_after(engine: AsyncEngine, task_id: str, cursor: str) -> bool:
    """Returns whether a task has stored output that comes after a cursor."""
    items_read, _, _ = _parse_cursor(task_id, cursor)[task_id[-_TAIL:]].partition("r")
    shard = shard_of(task_id)
    key = keys.output(keys.root(engine.namespace, shard), task_id)
    # Start after the marker that may follow the last item. See lua/tasks/lib/output_readers.lua.
    start = f"{int(items_read) + 1}-1"
    return bool(await engine.execute(shard, "XRANGE", key, start, "+", "COUNT", 1))
