"""Sends progress and log lines of running tasks to Redis, without making handlers wait.

Handlers call `progress` and `log` on the event loop or in threads. Output is sent at most five
times a second, and always before the task's outcome: Redis accepts output only while the claim is
valid.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from functools import partial
from threading import Lock
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.engine.codes import TASKS
from coordq.errors import CoordqError
from coordq.work.tasks.calls.claim import ClaimLike
from coordq.work.tasks.calls.task_data import LINES_MAX, append_output
from coordq.work.tasks.progress import Progress

FLUSH_S: Final = 0.2

_log = logging.getLogger("coordq.worker")


class _PendingOutput:
    __slots__ = ("lines", "progress")

    def __init__(self) -> None:
        self.lines: deque[str] = deque(maxlen=TASKS.LOG_LINES_MAX)
        self.progress: dict[str, Any] | None = None


class ProgressReporter:
    """Buffers the progress and log lines of a child's handlers, and sends them to Redis."""

    def __init__(self, engine: AsyncEngine, loop: asyncio.AbstractEventLoop) -> None:
        self._engine = engine
        self._loop = loop
        self._pending: dict[str, _PendingOutput] = {}
        """The unsent output, by claim key."""
        self._lock = Lock()
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = BackgroundTasks()
        self._sending: dict[str, asyncio.Task[None]] = {}

    def progress(self, claim: ClaimLike, progress: Progress, /) -> None:
        """Buffers a task's progress. Only the latest value is sent. Thread-safe."""
        with self._lock:
            self._output_of(claim.key).progress = progress.to_json()

    def log(self, claim: ClaimLike, line: str, /) -> None:
        """Buffers a log line. Thread-safe."""
        with self._lock:
            self._output_of(claim.key).lines.append(line)

    def _output_of(self, claim_key: str) -> _PendingOutput:
        """Returns a claim's buffer of unsent output, creating the buffer if needed.

        The caller must hold the lock.
        """
        output = self._pending.get(claim_key)
        if output is None:
            # Add the entry before starting the timer. In the opposite order, the timer could fire
            # first, find nothing to send and stop, leaving this output unsent.
            output = self._pending[claim_key] = _PendingOutput()
            if len(self._pending) == 1:
                self._loop.call_soon_threadsafe(self._start_timer)
        return output

    def _start_timer(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(FLUSH_S, self._flush_all)

    def _flush_all(self) -> None:
        self._timer = None
        if self._pending:
            # Schedule another flush, in case this one leaves output unsent. That happens if a
            # task's previous send is still in flight, or if more output arrives. `_output_of` would
            # not schedule that flush, because it starts the timer only when no output is pending.
            self._start_timer()
        for claim_key in list(self._pending):
            if claim_key not in self._sending:
                task = self._sending[claim_key] = self._tasks.start(self._send(claim_key))
                task.add_done_callback(partial(self._sent, claim_key))

    def _sent(self, claim_key: str, _: asyncio.Task[None]) -> None:
        self._sending.pop(claim_key, None)

    def pending(self, claim_key: str) -> bool:
        """Returns whether a claim has output that Redis has not stored yet."""
        return claim_key in self._pending or claim_key in self._sending

    async def flush(self, claim_key: str) -> None:
        """Sends a claim's remaining output, and waits for Redis to accept or reject it."""
        sending = self._sending.get(claim_key)
        if sending is not None:
            await asyncio.wait([sending])
        await self._send(claim_key)

    async def _send(self, claim_key: str) -> None:
        with self._lock:
            output = self._pending.pop(claim_key, None)
        if output is None:
            return
        progress = output.progress
        try:
            pages = list(chunks(output.lines, LINES_MAX, _max_utf8_bytes))
            for lines in pages or [[]]:  # Send the progress even if there are no lines.
                await self._engine.run(append_output(claim_key, progress=progress, lines=lines))
                progress = None
        except CoordqError as error:
            task_id, _, _fence = claim_key.partition("|")
            _log.warning("output of task %s is lost: %s", task_id, error)


def _max_utf8_bytes(line: str) -> int:
    return 4 * len(line)
