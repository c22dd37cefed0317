"""Starts a worker's crash suspects one after another, so that crashes reveal the culprit.

A *suspect* is a task or message that was running during two crashes, and may have caused them. It
becomes a dead letter only if it crashes while it runs *alone*, which means that no other suspect of
the worker runs. A crash beside other suspects is a *shared crash*. If tasks that are not
suspects ran beside it, lua/tasks/lib/release_claim.lua waits for more evidence.

Each suspect gets a head start before the next one starts. The head start is short at first, so all
suspects soon run together again, and it triples with each shared crash. After a crash, the suspects
that started last go first, since the culprit is probably among them. Each crash thus involves fewer
suspects, until the culprit is first and crashes within its head start. A suspect that still waited
during a crash was not its cause, so Redis forgets that suspect's shared crashes.

An agent may suspend and resume many times. If its previous run ended without a crash, it resumes
without a head start, and does not count as running alone.

The turns cover all children of a worker, because one suspect can get the whole container killed.
The children lock bytes of a file that they all inherit, and the kernel unlocks those of a dead one.
"""

from __future__ import annotations

import asyncio
import fcntl
import random
from bisect import insort_left
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from coordq.base.background_tasks import BackgroundTasks, wait_for_event

FIRST_ROUND_S: Final = 10.0
"""How long it takes to fill all slots of a worker with suspects that have had no shared crash."""
HEAD_START_GROWTH: Final = 3
HEAD_START_MAX_S: Final = 600.0
SHARED_CRASHES_MAX: Final = 10
"""After this many shared crashes, a suspect goes last, and runs alone to its end."""
GATHER_S: Final = 0.1
"""How long the first suspect waits for others, which may have to go before it."""
POLL_S: Final = 0.01

_TURN_BYTE: Final = 0
"""Locked exclusively by the child whose suspect has its head start."""
_RUNNING_BYTE: Final = 1
"""Locked by each child in which a suspect runs."""
_RANK_BYTES: Final = 2
"""Each child locks the byte at this offset plus the highest rank among its waiting suspects."""
_TO_THE_END: Final = 0
_SOLO_RANK: Final = 0
"""The rank of a suspect that must run alone to its end."""
_LOWEST_SHARED_RANK: Final = 1
"""The lowest rank of a suspect that may start beside another one."""
_TIME_BITS: Final = 43
"""Enough for a Unix time in milliseconds."""

RecordStart = Callable[[bool], Awaitable[None]]
"""Records that a suspect runs alone (True), or beside others (False)."""


@dataclass(slots=True, eq=False)
class _Suspect:
    rank: int
    """The waiting suspect with the highest rank starts next."""
    head_start_s: float | None
    """None if the suspect must run alone to its end."""
    record: RecordStart
    may_start: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class SuspectTurns:
    """Decides when the suspects of one child start.

    Args:
        fd: The descriptor of the file that the children share, or 0 if there are no other children.
        slots: The number of slots in all children, since they take turns too.
    """

    def __init__(self, fd: int, *, slots: int, tasks: BackgroundTasks) -> None:
        self._fd = fd
        self._first_head_start_s = FIRST_ROUND_S / slots
        self._tasks = tasks
        self._starter: asyncio.Task[None] | None = None
        self._waiting: list[_Suspect] = []
        """Sorted by rank, so the last one is next."""
        self._running: set[_Suspect] = set()

    @asynccontextmanager
    async def turn(
        self,
        record: RecordStart,
        *,
        shared_crashes: int,
        started_ms: int | None = None,
        has_survived: bool = False,
    ) -> AsyncIterator[None]:
        """Waits for a suspect's turn. The block must last until Redis has the suspect's outcome.

        Args:
            record: Called before the suspect starts, and again if it stops being alone.
            started_ms: When a task last started as a suspect, or 0. Messages have no such record.
            has_survived: Whether the task's previous run ended without a crash.
        """
        head_start_s = self._first_head_start_s * HEAD_START_GROWTH**shared_crashes
        head_start_s = min(head_start_s, HEAD_START_MAX_S)
        if shared_crashes >= SHARED_CRASHES_MAX:
            suspect = _Suspect(_SOLO_RANK, None, record)
        elif has_survived:
            suspect = _Suspect(_LOWEST_SHARED_RANK, 0.0, record)
        elif started_ms is not None:
            suspect = _Suspect(_LOWEST_SHARED_RANK + 1 + started_ms, head_start_s, record)
        else:
            # Messages go before tasks, and those with the most crashes first. Ties are broken at
            # random, so that a crash spares half of them on average.
            rank = ((1 + shared_crashes) << _TIME_BITS) + random.getrandbits(_TIME_BITS)
            suspect = _Suspect(rank, head_start_s, record)
        insort_left(self._waiting, suspect, key=attrgetter("rank"))
        self._update_locks()
        if self._starter is None or self._starter.done():
            self._starter = self._tasks.start(self._start_all())
        try:
            await suspect.may_start.wait()
            yield
        finally:
            if suspect in self._running:
                self._running.remove(suspect)
            else:
                self._waiting.remove(suspect)
            self._update_locks()
            suspect.ended.set()

    async def _start_all(self) -> None:
        await asyncio.sleep(GATHER_S)
        while self._waiting:
            try:
                if self._lock(fcntl.LOCK_EX | fcntl.LOCK_NB, _TURN_BYTE) and self._may_start_next():
                    await self._start_next()
                    continue
            finally:
                self._lock(fcntl.LOCK_UN, _TURN_BYTE)
            await asyncio.sleep(POLL_S)

    def _may_start_next(self) -> bool:
        suspect = self._waiting[-1]
        if suspect.head_start_s is None and self._is_any_running():
            return False
        return not self._is_locked_elsewhere(_RANK_BYTES + suspect.rank + 1, _TO_THE_END)

    async def _start_next(self) -> None:
        """Starts the next suspect, and returns when another one may start."""
        suspect = self._waiting.pop()
        is_alone = suspect.head_start_s != 0 and not self._is_any_running()
        self._running.add(suspect)
        self._update_locks()
        await suspect.record(is_alone)
        suspect.may_start.set()
        await wait_for_event(suspect.ended, suspect.head_start_s)
        # Leave it alone while no other suspect waits, so that a late crash can convict it too.
        while is_alone and not suspect.ended.is_set():
            if self._another_wants_to_start():
                await suspect.record(False)  # noqa: FBT003 - see RecordStart
                return
            await wait_for_event(suspect.ended, GATHER_S)

    def _another_wants_to_start(self) -> bool:
        if self._waiting and self._waiting[-1].rank >= _LOWEST_SHARED_RANK:
            return True
        return self._is_locked_elsewhere(_RANK_BYTES + _LOWEST_SHARED_RANK, _TO_THE_END)

    def _is_any_running(self) -> bool:
        return bool(self._running) or self._is_locked_elsewhere(_RUNNING_BYTE, 1)

    def _update_locks(self) -> None:
        """Shows the other children whether a suspect runs here, and which rank waits."""
        self._lock(fcntl.LOCK_SH if self._running else fcntl.LOCK_UN, _RUNNING_BYTE)
        self._lock(fcntl.LOCK_UN, _RANK_BYTES, _TO_THE_END)
        if self._waiting:
            self._lock(fcntl.LOCK_SH, _RANK_BYTES + self._waiting[-1].rank)

    def _is_locked_elsewhere(self, start: int, length: int) -> bool:
        """Tests bytes that this child has not locked. Only the child with the turn may do so."""
        is_free = self._lock(fcntl.LOCK_EX | fcntl.LOCK_NB, start, length)
        self._lock(fcntl.LOCK_UN, start, length)
        return not is_free

    def _lock(self, operation: int, start: int, length: int = 1) -> bool:
        """Locks or unlocks bytes of the file. Returns False if another child holds them."""
        try:
            if self._fd:
                fcntl.lockf(self._fd, operation, length, start)
        except (BlockingIOError, PermissionError):
            return False
        return True
