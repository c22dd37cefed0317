"""Bulkheads limit the concurrent calls to a subject in one process.

Waiting callers are admitted in the order of arrival. There is one class for threads and one for an
event loop.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from threading import Condition
from typing import Any, Final

from coordq.base.durations import format_duration
from coordq.base.number_validation import is_number, is_whole
from coordq.errors import BulkheadFull
from coordq.fleet.breakers.model import invalid_breaker

CONCURRENCY_MAX: Final = 100_000
WAIT_MAX_S: Final = 3600.0


def check_limit(concurrency: object, wait_timeout: object) -> None:
    """Validate the limit and the waiting time. Raises InvalidInput (invalid-breaker)."""
    if not is_whole(concurrency, 0, CONCURRENCY_MAX):
        raise invalid_breaker(
            "concurrency",
            f"concurrency={concurrency!r}: give a whole number up to {CONCURRENCY_MAX:,}, 0: any.",
        )
    if not is_number(wait_timeout, 0, WAIT_MAX_S):
        raise invalid_breaker(
            "wait_timeout", f"wait_timeout={wait_timeout!r}: give seconds, up to an hour."
        )


def _bulkhead_full(subject: str, limit: int, wait_s: float) -> BulkheadFull:
    waited = f" for {format_duration(wait_s * 1000)}" if wait_s else ""
    return BulkheadFull(
        f"{subject} is not called: {limit} calls to it are in progress in this process{waited}. "
        "Try again later, or raise the limit.",
        subject=subject,
        concurrency=limit,
    )


class Bulkhead:
    """A bulkhead for threads."""

    __slots__ = ("_changed", "_queue", "active", "subject")

    def __init__(self, subject: str) -> None:
        self.subject = subject
        self.active = 0
        """Calls in progress."""
        self._changed = Condition()
        self._queue: deque[object] = deque()

    def acquire(self, limit: int, wait_s: float) -> None:
        """Start a call, if necessary after waiting. Raises BulkheadFull."""
        mine = object()
        with self._changed:
            self._queue.append(mine)
            try:
                if not self._changed.wait_for(lambda: self._is_next(mine, limit), wait_s):
                    raise _bulkhead_full(self.subject, limit, wait_s)
                self.active += 1
            finally:
                self._queue.remove(mine)
                self._changed.notify_all()

    def release(self) -> None:
        """End a call."""
        with self._changed:
            self.active -= 1
            self._changed.notify_all()

    def _is_next(self, mine: object, limit: int) -> bool:
        return self._queue[0] is mine and self.active < limit


class AsyncBulkhead:
    """A bulkhead for one event loop."""

    __slots__ = ("_queue", "active", "subject")

    def __init__(self, subject: str) -> None:
        self.subject = subject
        self.active = 0
        """Calls in progress."""
        self._queue: deque[tuple[int, asyncio.Future[Any]]] = deque()

    async def acquire(self, limit: int, wait_s: float) -> None:
        """Start a call, if necessary after waiting. Raises BulkheadFull."""
        if self.active < limit and not self._queue:
            self.active += 1
            return
        if not wait_s:
            raise _bulkhead_full(self.subject, limit, wait_s)
        admitted: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._queue.append((limit, admitted))
        try:
            async with asyncio.timeout(wait_s):
                await admitted
        except BaseException as error:
            if admitted.done() and not admitted.cancelled():
                self.active -= 1  # it was admitted at the moment of the timeout
            else:
                with suppress(ValueError):  # it was skipped already
                    self._queue.remove((limit, admitted))
            self._admit_next()
            if isinstance(error, TimeoutError):
                raise _bulkhead_full(self.subject, limit, wait_s) from None
            raise

    def release(self) -> None:
        """End a call."""
        self.active -= 1
        self._admit_next()

    def _admit_next(self) -> None:
        """Admit the callers that have waited longest, as far as the limit allows."""
        while self._queue and self.active < self._queue[0][0]:
            _, admitted = self._queue.popleft()
            if not admitted.done():
                self.active += 1
                admitted.set_result(None)
