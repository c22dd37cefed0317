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
So the parent hands them out, and `child/running/suspects.py` asks for them.
"""

from __future__ import annotations

import asyncio
import random
from bisect import insort_left
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from coordq.base.background_tasks import BackgroundTasks, wait_for_event
from coordq.engine.codes import CRASHES
from coordq.work.worker.ipc import ChildEvent, SuspectEvent, TurnCommand

FIRST_ROUND_S: Final = 10.0
"""How long it takes to fill all slots of a worker with suspects that have had no shared crash."""
HEAD_START_GROWTH: Final = 3
HEAD_START_MAX_S: Final = 600.0
GATHER_S: Final = 0.1
"""How long the first suspect waits for others, which may have to go before it."""

Send = Callable[[TurnCommand], None]
"""Sends a command to one child, and so also identifies that child."""


@dataclass(slots=True, eq=False)
class _Suspect:
    send: Send
    number: int
    rank: tuple[float, ...]
    """The waiting suspect with the highest rank starts next."""
    head_start_s: float | None
    """None if the suspect must run alone to its end."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class SuspectTurns:
    """Decides when the suspects in a worker's children start.

    Args:
        slots: The number of slots in all children.
    """

    def __init__(self, *, slots: int, tasks: BackgroundTasks) -> None:
        self._first_head_start_s = FIRST_ROUND_S / slots
        self._tasks = tasks
        self._starter: asyncio.Task[None] | None = None
        self._suspects: dict[tuple[Send, int], _Suspect] = {}
        """The waiting and the running suspects, by their child and number."""
        self._waiting: list[_Suspect] = []
        """Sorted by rank, so the last one is next."""
        self._recording_child: Send | None = None
        """The child whose `suspect-recorded` is awaited."""
        self._changed = asyncio.Event()

    def handle(self, send: Send, message: ChildEvent) -> None:
        """Handles a child's message, if it is about a suspect."""
        match message["event"]:
            case "suspect":
                self._add(send, message)
            case "suspect-recorded":
                self._recording_child = None
            case "suspect-ended":
                self._remove(send, message["number"])
        self._changed.set()

    def forget(self, send: Send) -> None:
        """Ends the turns that an exited child held or waited for."""
        for suspect in list(self._suspects.values()):
            if suspect.send == send:
                self._remove(send, suspect.number)
        if self._recording_child == send:
            self._recording_child = None
        self._changed.set()

    def _add(self, send: Send, message: SuspectEvent) -> None:
        number = message["number"]
        crashes = message["shared_crashes"]
        head_start_s = min(self._first_head_start_s * HEAD_START_GROWTH**crashes, HEAD_START_MAX_S)
        if crashes >= CRASHES.SHARED_MAX:
            suspect = _Suspect(send, number, (0,), None)
        elif message["has_survived"]:
            suspect = _Suspect(send, number, (1,), 0.0)
        elif message["started_ms"] is not None:
            suspect = _Suspect(send, number, (2, message["started_ms"]), head_start_s)
        else:
            # Messages go before tasks, and those with the most crashes first. Ties are broken at
            # random, so that a crash spares half of them on average.
            suspect = _Suspect(send, number, (3, crashes, random.random()), head_start_s)
        self._suspects[send, number] = suspect
        insort_left(self._waiting, suspect, key=attrgetter("rank"))
        if self._starter is None or self._starter.done():
            self._starter = self._tasks.start(self._start_all())

    def _remove(self, send: Send, number: int) -> None:
        suspect = self._suspects.pop((send, number))
        suspect.ended.set()
        if suspect in self._waiting:
            self._waiting.remove(suspect)

    async def _start_all(self) -> None:
        await asyncio.sleep(GATHER_S)
        while self._waiting:
            is_any_running = len(self._suspects) > len(self._waiting)
            if is_any_running and not self._may_next_share():
                await self._wait_for_change()
                await asyncio.sleep(GATHER_S)
                continue
            suspect = self._waiting.pop()
            is_alone = suspect.head_start_s != 0 and not is_any_running
            await self._record(suspect, is_alone=is_alone)
            await wait_for_event(suspect.ended, suspect.head_start_s)
            # Leave it alone while no other suspect waits, so that a late crash can convict it too.
            while is_alone and not suspect.ended.is_set():
                if self._may_next_share():
                    await self._record(suspect, is_alone=False)
                    break
                await self._wait_for_change()
                await asyncio.sleep(GATHER_S)

    def _may_next_share(self) -> bool:
        """Returns whether a suspect waits that may start beside another one."""
        return bool(self._waiting) and self._waiting[-1].head_start_s is not None

    async def _record(self, suspect: _Suspect, *, is_alone: bool) -> None:
        """Lets a suspect run, and waits until its child has told Redis whether it is alone."""
        self._recording_child = suspect.send
        suspect.send({"do": "turn", "number": suspect.number, "is_alone": is_alone})
        while self._recording_child is not None:
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()
