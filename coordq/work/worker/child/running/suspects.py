"""A child's side of the turns of crash suspects. `worker/suspect_turns.py` has the rules."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count

from coordq.work.worker.ipc import ChildEvent, TurnCommand

RecordStart = Callable[[bool], Awaitable[None]]
"""Records that a suspect runs alone (True), or beside others (False)."""


class Suspects:
    """Asks the parent for the turns of one child's suspects."""

    def __init__(self, tell_parent: Callable[[ChildEvent], None]) -> None:
        self._tell_parent = tell_parent
        self._numbers = count()
        self._open: dict[int, tuple[RecordStart, asyncio.Event]] = {}
        """For each waiting or running suspect, its `record` and whether it may start."""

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

        `record` is called before the suspect starts, and again if it stops being alone.
        `SuspectEvent` explains the other arguments.
        """
        number = next(self._numbers)
        may_start = asyncio.Event()
        self._open[number] = record, may_start
        self._tell_parent(
            {
                "event": "suspect",
                "number": number,
                "shared_crashes": shared_crashes,
                "started_ms": started_ms,
                "has_survived": has_survived,
            }
        )
        try:
            await may_start.wait()
            yield
        finally:
            del self._open[number]
            self._tell_parent({"event": "suspect-ended", "number": number})

    async def take_turn(self, command: TurnCommand) -> None:
        """Records whether a suspect runs alone, and lets it start if it is still waiting."""
        if suspect := self._open.get(command["number"]):
            record, may_start = suspect
            await record(command["is_alone"])
            may_start.set()
        self._tell_parent({"event": "suspect-recorded", "number": command["number"]})
