"""Ends a child in which a run cannot be stopped, once its other runs have ended.

A cancelled run whose thread keeps running is *stuck* (see `run_threads.py`). The child then exits
in four stages:

1. The child retires. Its successor gets the slots that are not in use.
2. The child waits for its other handlers, the stuck run's *neighbours*, to finish. It interrupts
   them after an hour, or if one of them waits for the stuck run. It also does so if too many of the
   worker's children are in this stage.
3. CancelledError is raised in the remaining threads, so that their `finally` blocks run.
4. The process exits, and the parent stores the outcomes of the remaining runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.worker import ipc
from coordq.work.worker.child.claiming.slots import ActiveClaim
from coordq.work.worker.child.parts import ChildParts
from coordq.work.worker.child.running.stop_reasons import SHUTDOWN

NEIGHBOURS_MAX_S: Final = 3600.0
"""How long a child with a stuck run waits for its other handlers to finish before it stops.

They might never finish, because the stuck run may hold a lock that they need.
"""
WAITS_CHECK_S: Final = 1.5
"""How often a child checks whether its other handlers are waiting for a stuck run.

Handlers report their waits to Redis once per second, so this must be longer than a second.
"""

_log = logging.getLogger("coordq.worker")


@dataclass(eq=False, repr=False)
class StuckRuns:
    """Watches the stuck runs of one child, and tells its parent which slots are occupied.

    Args:
        stopping: Set it to make the child cancel its handlers.
        recycle: Makes the child drain while it is replaced. None if the child must not end.
    """

    parts: ChildParts
    background: BackgroundTasks
    stopping: asyncio.Event
    recycle: Callable[[str], None] | None
    _first_stuck_s: float | None = field(default=None, init=False)
    _slots_report: ipc.SlotsEvent | None = field(default=None, init=False)
    """The last message that told the parent how many slots are occupied."""

    def check(self, *, shares_slots: bool) -> None:
        """Handles runs that cannot be stopped, by having this child replaced.

        The child stops claiming, and exits once its other handlers have ended.
        """
        stuck = self.parts.executor.threads.stuck_keys()
        if stuck or shares_slots or self._slots_report:
            self.report_slots()
        if not stuck or self.recycle is None or self.stopping.is_set():
            return
        self.recycle("a handler is stuck")
        if self._first_stuck_s is None:
            self.background.keep_running(self._watch_neighbours)
            self._first_stuck_s = clock.monotonic()
        blocked = self.parts.executor.threads.blocked_keys()

        def is_held_up(active: ActiveClaim) -> bool:
            # Also count a task that has not started yet as blocked. It may be a suspect that
            # waits for a run with an unstoppable thread to end.
            has_not_begun = active.waiting and not active.took_s
            return has_not_begun or active.claim.key in blocked - stuck

        # Release the tasks that the stuck run may be blocking, so that this child's replacement can
        # run them.
        self.parts.runner.cancel_all(SHUTDOWN, where=is_held_up)
        if self.parts.running_keys() <= blocked:
            self.stopping.set()
        elif clock.monotonic() - self._first_stuck_s > NEIGHBOURS_MAX_S:
            self.interrupt_neighbours("the other handlers had not ended an hour later")

    def _stuck_and_neighbours(self) -> tuple[list[ClaimLike], list[ClaimLike]]:
        """Returns two lists: the claims of stuck runs, and the claims of all other runs."""
        stuck = self.parts.executor.threads.stuck_keys()
        others = self.parts.running_keys() - stuck
        claims = self.parts.executor.claims()
        stuck_claims = [claim for claim in claims if claim.key in stuck]
        neighbours = [claim for claim in claims if claim.key in others]
        return stuck_claims, neighbours

    async def _watch_neighbours(self) -> None:
        """Stops the child if one of its healthy handlers is waiting for a stuck run.

        The stuck run never ends, so that handler would wait forever.
        """
        was_blocked = False
        while not self.stopping.is_set():
            since_ms = await self.parts.engine.now_ms()
            await asyncio.sleep(WAITS_CHECK_S)
            is_blocked = await self._is_neighbour_blocked(since_ms)
            # Stop only if two checks in a row agree. A single check can be wrong, because it does
            # not read a consistent snapshot.
            if is_blocked and was_blocked:
                self.interrupt_neighbours("another handler of the process waited for it")
            was_blocked = is_blocked

    async def _is_neighbour_blocked(self, since_ms: int) -> bool:
        from coordq.work.explain.stuck_waits import StuckWaitReader

        stuck, neighbours = self._stuck_and_neighbours()
        if not stuck:
            return False
        # Detect an indirect deadlock. A task that cannot be stopped keeps its permits. Other tasks
        # in its queue may need those permits, so the queue may never drain. A handler that is
        # waiting to enqueue into that full queue would then wait forever.
        stuck_tasks = [claim for claim in stuck if isinstance(claim, Claim)]
        limited = {claim.queue for claim in stuck_tasks if claim.holds_permits}
        if any(limited.intersection(self.parts.slots.waits_of(claim.key)) for claim in neighbours):
            return True
        return await StuckWaitReader(self.parts.engine, since_ms, stuck).is_any_blocked(neighbours)

    def interrupt_neighbours(self, why: str) -> None:
        """Interrupts the other handlers because a run is stuck, and records why in their events."""
        stuck, _ = self._stuck_and_neighbours()
        if stuck and not self.stopping.is_set():
            cause = f"{stuck[0].id} ({stuck[0].name}) was stuck in the same process, and {why}"
            _log.warning("the other handlers are interrupted: %s", cause)
            self.parts.executor.shutdown_cause = cause
            self.stopping.set()

    def report_slots(self) -> None:
        """Tells the parent which tasks are stuck, and how many slots this child occupies.

        The child's replacement must leave that many slots unused.
        """
        parts = self.parts
        stuck = parts.executor.threads.stuck_keys()
        report: ipc.SlotsEvent = {
            "event": "slots",
            "stuck": [held.claim.id for key, held in parts.slots.active.items() if key in stuck],
            "tasks": parts.slots.in_use,
            "listeners": parts.messages.slots_in_use() if parts.messages else {},
        }
        if stuck and self.recycle:
            _, neighbours = self._stuck_and_neighbours()
            report["neighbours"] = {claim.id: claim.name for claim in neighbours}
            report["stuck_messages"] = len(stuck) - len(report["stuck"])
            report["has_waits"] = any(
                parts.slots.waits_of(claim.key) if isinstance(claim, Claim) else claim.waits
                for claim in neighbours
            )
        if report != self._slots_report:
            self._slots_report = report
            parts.parent.send(report)
