"""Waits for new task output on one shard, on behalf of all of a client's stream readers.

A reader requests the page at its position only after consuming the previous page, so nothing piles
up for slow readers. Two asyncio tasks serve the requests, each with one connection:

1. `_read_due` fetches the pages for many positions in one call. If a position has no new output,
   Redis remembers to add the task's ID to this watcher's stream of wake-ups when there is some.
2. `_listen` blocks on that stream. When a task ID arrives, it hands the positions in that task's
   output back to `_read_due`.

A task that has caused a wake-up is *active*, until it has been quiet for a moment. `_listen` reads
the output of active tasks itself, in the same XREAD. That costs Redis far less than a script. But
XREAD pays for each key that it is given, so it cannot serve thousands of quiet tasks.

Each asyncio task exits when it has nothing to do, so an idle client holds no connection. Each
therefore restarts the other when it has work for it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from typing import Any, Final
from uuid import uuid4
from weakref import WeakValueDictionary

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.clock import monotonic
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection
from coordq.engine.call import BLOCK_S, Argument
from coordq.engine.codes import STATE
from coordq.engine.data_loss import LossDetector
from coordq.engine.redis_url import RedisURL
from coordq.errors import ClientClosed
from coordq.work.journal.output.calls import OutputPage, OutputPosition, read_output

POSITIONS_PER_CALL: Final = 50
NextPage = asyncio.Future[OutputPage | Exception]
ACTIVE_S: Final = 1.0
"""How long a task stays active after its last output."""
ACTIVE_MAX: Final = 1000
"""The maximum number of active tasks, which keeps each XREAD below a few milliseconds."""
ACTIVE_BYTES_MAX: Final = 16 * 1024
"""A task with more new output than this is left to the script, whose replies have a size limit."""
PAUSE_S: Final = 0.015
"""The least time between the starts of two reads of active tasks, which bounds their cost."""
ACTIVE_BLOCK_S: Final = 0.05
"""The longest XREAD while tasks are active. A reader that asks later joins the next one."""
POLLS_PER_S: Final = 1000
"""The most quiet tasks that are polled in a second, on average, which bounds the cost for Redis."""
ENTRIES_PER_READ: Final = 4
"""The entries that one XREAD takes from each task. It is small, since XREAD has no size limit."""
WAKEUPS_PER_READ: Final = 1000
_LAST_SEQUENCE: Final = 2**64 - 1


class OutputWatcher:
    """Fetches output for the readers on one event loop.

    It has its own async engine, because the client's engine may be synchronous and would block the
    loop.
    """

    def __init__(
        self, address: RedisURL, timeout_s: float | None, loss_detector: LossDetector, shard: int
    ) -> None:
        self._engine = AsyncEngine(address, redis_timeout_s=timeout_s, name="coordq-output")
        self._engine.loss_detector = loss_detector
        self._shard = shard
        self._reply_to = uuid4().hex[:12]
        self._wanted = WeakValueDictionary[OutputPosition, NextPage]()
        """The requested pages.

        References are weak, so an abandoned reader leaves nothing behind.
        """
        self._due: dict[OutputPosition, None] = {}
        """The reader positions to fetch output for next. The dict serves as an ordered set."""
        self._active: dict[str, float] = {}
        """Maps the ID of each active task to the monotonic time of its last output."""
        self._last_wakeup = b"0"
        self._reading = asyncio.Lock()
        """Serializes Redis calls, because each concurrent call would open another connection."""
        self._tasks = BackgroundTasks(self._fail)
        self._listener: asyncio.Task[None] | None = None
        self._reader: asyncio.Task[None] | None = None

    def next_page(self, position: OutputPosition) -> NextPage:
        """Returns the future of the next page, which is shared by all readers at this position."""
        if (future := self._wanted.get(position)) is None:
            future = self._wanted[position] = NextPage()
            if not self._is_active(position):
                self._read_soon([position])
        return future

    def _is_active(self, position: OutputPosition) -> bool:
        """Returns whether `_listen` reads the output at this position."""
        has_begun = position.state == STATE.RUNNING and position.read > 0 and position.log < 0
        return has_begun and position.task_id in self._active

    async def query[T](self, read: Callable[[AsyncEngine], Awaitable[T]]) -> T:
        """Runs a reader's other query between two reads, to avoid opening another connection."""
        async with self._reading:
            return await read(self._engine)

    def _read_soon(self, positions: Iterable[OutputPosition]) -> None:
        self._due.update(dict.fromkeys(positions))
        if self._due and (self._reader is None or self._reader.done()):
            self._reader = self._tasks.start(self._read_due())

    async def _read_due(self) -> None:
        while positions := list(islice(self._due, POSITIONS_PER_CALL)):
            # Remove the positions before calling Redis. A notification may add a position again
            # during the call, and removing it afterwards would lose that notification.
            for position in positions:
                del self._due[position]
            async with self._reading:
                pages = await self._engine.run(read_output(self._reply_to, positions))
            # A reply has a limited size. The positions that it has left out go first next time.
            unanswered = positions[len(pages) :]
            self._due = dict.fromkeys(unanswered) | self._due
            for position, page in zip(positions, pages, strict=False):
                if page is not None:
                    self._resolve(position, page)
                elif self._listener is None or self._listener.done():
                    self._listener = self._tasks.start(self._listen())

    async def _listen(self) -> None:
        connection = await self._engine.dedicated(self._shard)
        read_all_at = monotonic() + BLOCK_S
        try:
            while self._wanted or self._active:
                await self._wait_for_news(connection)
                now = monotonic()
                self._deactivate({one for one, at in self._active.items() if now - at > ACTIVE_S})
                # Poll periodically, because a failover can lose wake-ups, and because a Redis user
                # who may only read cannot ask for them.
                if now >= read_all_at:
                    self._read_soon(one for one in self._wanted if not self._is_active(one))
                    read_all_at = now + max(BLOCK_S, len(self._wanted) / POLLS_PER_S)
        finally:
            # Clear this before awaiting the close, so that a reader arriving meanwhile starts
            # `_listen` again.
            self._listener = None
            self._active.clear()
            await connection.close()

    async def _wait_for_news(self, connection: DedicatedConnection) -> None:
        """Waits a moment for wake-ups and for the output of active tasks."""
        root = keys.root(self._engine.namespace, self._shard)
        wakeups = keys.output_wakeups(root, self._reply_to).encode()
        readers: dict[bytes, list[OutputPosition]] = defaultdict(list)
        for position in filter(self._is_active, self._wanted):
            readers[keys.output(root, position.task_id).encode()].append(position)
        starts: dict[bytes, Argument] = {wakeups: self._last_wakeup}
        for key, positions in readers.items():
            starts[key] = f"{min(one.read for one in positions)}-{_LAST_SEQUENCE}"
        block_s = ACTIVE_BLOCK_S if self._active else BLOCK_S
        command: list[Argument] = ["XREAD", "COUNT", ENTRIES_PER_READ]
        command += "BLOCK", round(block_s * 1000), "STREAMS", *starts, *starts.values()
        next_read_at = monotonic() + PAUSE_S
        reply = dict(await connection.execute(*command, timeout_s=block_s) or ())
        if entries := reply.get(wakeups):
            if len(entries) == ENTRIES_PER_READ:
                rest = "XRANGE", wakeups, b"(" + entries[-1][0], "+", "COUNT", WAKEUPS_PER_READ
                entries += await connection.execute(*rest)
            self._last_wakeup = entries[-1][0]
            self._wake({fields[1].decode() for _, fields in entries})
        for key in readers.keys() & reply.keys():
            for position in readers[key]:
                self._take_entries(position, reply[key])
        if readers.keys() & reply.keys():
            await asyncio.sleep(next_read_at - monotonic())

    def _wake(self, task_ids: set[str]) -> None:
        self._read_soon(one for one in self._wanted if one.task_id in task_ids)
        room = ACTIVE_MAX - len(self._active)
        self._active |= dict.fromkeys(islice(task_ids, room), monotonic())

    def _take_entries(self, position: OutputPosition, entries: list[Any]) -> None:
        """Gives a reader the entries that XREAD has found after its position."""
        new = [one for one in entries if int(one[0].partition(b"-")[0]) > position.read]
        # An entry has the fields `items` and `about`. A marker has only an empty `items`.
        texts = [b"\n".join(fields[1::2]) for _, fields in new]
        if not texts:
            return
        expected = f'[{position.read + 1},"{position.run}"'.encode()
        # Anything unusual is left to the script: a gap, another run, or an empty entry, which says
        # that the task has ended or has spawned a child.
        if texts[0].startswith(expected) and all(texts):
            # XREAD does not tell the time, so the page is only known to be complete at some time.
            self._resolve(position, (STATE.RUNNING, position.spawned, texts, 1))
            if position.task_id in self._active:
                self._active[position.task_id] = monotonic()
        else:
            self._deactivate({position.task_id})

    def _deactivate(self, task_ids: set[str]) -> None:
        for task_id in task_ids:
            self._active.pop(task_id, None)
        if task_ids:
            self._read_soon(one for one in self._wanted if one.task_id in task_ids)

    def _resolve(self, position: OutputPosition, page: OutputPage | Exception) -> None:
        if (future := self._wanted.pop(position, None)) is not None:
            future.set_result(page)
        if isinstance(page, tuple) and sum(map(len, page[2])) > ACTIVE_BYTES_MAX:
            self._deactivate({position.task_id})

    def _fail(self, error: BaseException) -> None:
        assert isinstance(error, Exception)
        for position in list(self._wanted):
            self._resolve(position, error)

    async def close(self) -> None:
        """Stops reading. Waiting readers get ClientClosed."""
        await self._tasks.close()
        await self._engine.close()
        self._fail(ClientClosed("The client was closed while it read the output of a task."))
