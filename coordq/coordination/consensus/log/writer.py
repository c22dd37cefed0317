"""Implements group commit: appends that arrive during a write are sent together as one batch."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final, NamedTuple

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.coordination.consensus.log.model import LogBounds
from coordq.coordination.consensus.log.rows import LogRows
from coordq.coordination.consensus.model import JSON_BYTES_MAX
from coordq.errors import CoordqError, NoMajority, OutcomeUnknown

BOUNDS_EVERY_ROWS: Final = 64
"""How many batches are appended between updates of the log's stored length.

New clients use the stored length to find the end of the log quickly.
"""


class PendingAppend(NamedTuple):
    """A call of `append` that waits for its batch."""

    array: bytes
    length: int
    if_last_index: int | None
    deadline: float
    result: asyncio.Future[int]

    def finish(self, outcome: int | Exception) -> None:
        """Passes the result or error to the waiting `append` call, unless that was cancelled."""
        if self.result.done():
            return
        if isinstance(outcome, Exception):
            self.result.set_exception(outcome)
        else:
            self.result.set_result(outcome)


class LogWriter:
    """Appends to one log in the order of the calls."""

    def __init__(self, rows: LogRows, tasks: BackgroundTasks) -> None:
        self.rows = rows
        self._tasks = tasks
        self._pending: deque[PendingAppend] = deque()
        self._writing: asyncio.Task[None] | None = None

    async def append(self, array: bytes, length: int, if_last_index: int | None = None) -> int:
        """Appends a JSON array of `length` entries, and returns the index of the last."""
        result: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        deadline = clock.monotonic() + self.rows.timeout_s
        self._pending.append(PendingAppend(array, length, if_last_index, deadline, result))
        if self._writing is None or self._writing.done():
            self._writing = self._tasks.start(self._write_pending())
        return await result

    async def _write_pending(self) -> None:
        while batch := await self._next_batch():
            before = self.rows.end.row
            try:
                await self._write(batch)
            except Exception as error:  # noqa: BLE001 - it is raised in the callers
                for append in batch:
                    append.finish(error)
                if isinstance(error, NoMajority | OutcomeUnknown):
                    self._fail_overdue()
                continue
            if self.rows.end.row // BOUNDS_EVERY_ROWS > before // BOUNDS_EVERY_ROWS:
                # Record how many rows are filled. Ignore errors, because the number is only a hint
                # for finding the end of the log faster.
                with suppress(CoordqError):
                    await self.rows.raise_bounds(LogBounds(filled_rows=self.rows.end.row))

    async def _next_batch(self) -> list[PendingAppend]:
        """Returns the next batch, after any pause that gives other writers a turn.

        An append with `if_last_index` skips the pause, because it would fail if another writer
        appended first.
        """
        pause_s = self.rows.pause_until - clock.monotonic()
        if pause_s > 0 and self._pending and self._pending[0].if_last_index is None:
            await asyncio.sleep(pause_s)
        return self._take_batch()

    def _take_batch(self) -> list[PendingAppend]:
        """Dequeues as many appends as fit into one write.

        An append with `if_last_index` is always written alone.
        """
        batch: list[PendingAppend] = []
        size = 0
        while self._pending:
            append = self._pending[0]
            size += len(append.array)
            has_condition = any(call.if_last_index is not None for call in (*batch[:1], append))
            if batch and (size > JSON_BYTES_MAX or has_condition):
                break
            if not self._pending.popleft().result.done():
                batch.append(append)
        return batch

    async def _write(self, batch: list[PendingAppend]) -> None:
        arrays = [append.array for append in batch]
        count = sum(append.length for append in batch)
        try:
            index = await self.rows.append(arrays, count, batch[0].if_last_index)
        except OutcomeUnknown:
            index = self.rows.sent_after
            for append in batch:
                append.finish(self._unconfirmed(index + 1))
                index += append.length
            raise
        for append in batch:
            index += append.length
            append.finish(index)

    def _unconfirmed(self, first_index: int) -> OutcomeUnknown:
        return OutcomeUnknown(
            f"An append to the log {self.rows.name!r} was not confirmed. Its entries start at "
            f"index {first_index}, or nowhere: read there once the log has grown.",
            first_index=first_index,
        )

    def _fail_overdue(self) -> None:
        """Fails all queued appends whose deadline has passed.

        Batches are sent one at a time. If the store is down, this avoids waiting for a separate
        timeout for each queued batch.
        """
        while self._pending and self._pending[0].deadline <= clock.monotonic():
            self._pending.popleft().finish(
                NoMajority(
                    f"Nothing was appended to the log {self.rows.name!r}: the consensus store "
                    "does not answer. See `coordq consensus status`."
                )
            )
