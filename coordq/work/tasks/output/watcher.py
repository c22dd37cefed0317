"""Waits for new task output on one shard, on behalf of all of a client's stream readers.

A reader requests the page at its position only after consuming the previous page, so nothing piles
up for slow readers. Two asyncio tasks serve the requests, each with one connection:

1. `_read_due` fetches the pages for many positions in one call. If a position has no new output,
   Redis remembers to notify this watcher's reply list when there is some.
2. `_listen` blocks on that reply list. When a task ID arrives, it hands the positions in that
   task's output back to `_read_due`.

Each asyncio task exits when it has nothing to do, so an idle client holds no connection. Each
therefore restarts the other when it has work for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import islice
from typing import Final
from uuid import uuid4
from weakref import WeakValueDictionary

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.clock import monotonic
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection
from coordq.engine.call import BLOCK_S, PAGE, Call
from coordq.engine.data_loss import LossDetector
from coordq.engine.redis_url import RedisURL
from coordq.errors import ClientClosed, NotFound
from coordq.work.tasks.journal.api import get_children
from coordq.work.tasks.output.calls import OutputPage, OutputPosition, read_output

POSITIONS_PER_CALL: Final = 100
NextPage = asyncio.Future[OutputPage | Exception]


async def _pop_ids(connection: DedicatedConnection, key: str) -> set[bytes]:
    """Waits for the IDs of tasks with new output. Returns an empty set after BLOCK_S."""
    reply = await connection.block("BLPOP", key, timeout_s=BLOCK_S)
    if not reply:
        return set()
    _, first_id = reply
    more_ids = await connection.execute("LPOP", key, PAGE) or ()
    return {first_id, *more_ids}


async def _pause(_connection: DedicatedConnection, _key: str) -> set[bytes]:
    await asyncio.sleep(BLOCK_S)
    return set()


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
        self._reading = asyncio.Lock()
        """Serializes Redis calls, because each concurrent call would open another connection."""
        self._tasks = BackgroundTasks(self._fail)
        self._listener: asyncio.Task[None] | None = None
        self._reader: asyncio.Task[None] | None = None

    def next_page(self, position: OutputPosition) -> NextPage:
        """Returns the future of the next page, which is shared by all readers at this position."""
        if (future := self._wanted.get(position)) is None:
            future = self._wanted[position] = NextPage()
            self._read_soon([position])
        return future

    async def children(self, task_id: str) -> Iterable[str]:
        """Returns the ids of a task's children, without opening another connection."""
        async with self._reading:
            return (await get_children(self._engine, task_id)).values()

    async def explain_missing(self, error: NotFound) -> NotFound:
        """Adds an explanation to a NotFound error if Redis is known to have lost data.

        Waits for the current read to finish, to avoid opening another connection.
        """
        async with self._reading:
            return await self._engine.explain_missing(self._shard, error)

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
        key = keys.reply_list(keys.root(self._engine.namespace, self._shard), self._reply_to)
        read_all_at = monotonic() + BLOCK_S
        try:
            # BLPOP is a write, so a Redis user who may only read has to poll.
            is_denied = Call("engine/check_rights", self._shard, (key, "blpop"), bool)
            wait_for_ids = _pause if await connection.run(is_denied) else _pop_ids
            while self._wanted:
                ids = await wait_for_ids(connection, key)
                notified = [wanted for wanted in self._wanted if wanted.task_id.encode() in ids]
                self._read_soon(notified)
                # Poll everything periodically, because a failover can lose notifications.
                if not ids or monotonic() >= read_all_at:
                    self._read_soon(self._wanted)
                    read_all_at = monotonic() + BLOCK_S
        finally:
            # Clear this before awaiting the close, so that a reader arriving meanwhile starts
            # `_listen` again.
            self._listener = None
            await connection.close()

    def _resolve(self, position: OutputPosition, page: OutputPage | Exception) -> None:
        if (future := self._wanted.pop(position, None)) is not None:
            future.set_result(page)

    def _fail(self, error: BaseException) -> None:
        assert isinstance(error, Exception)
        for position in list(self._wanted):
            self._resolve(position, error)

    async def close(self) -> None:
        """Stops reading. Waiting readers get ClientClosed."""
        await self._tasks.close()
        await self._engine.close()
        self._fail(ClientClosed("The client was closed while it read the output of a task."))
