"""Detects child processes whose event loop is blocked.

A blocked child keeps its claims, so that its tasks are not started twice.

Each child's event loop regularly writes the time, its *tick*, into the shared claim table. If the
tick is too old, the parent reports the child as *stalled*. It kills a blocked child in three cases:

- The child stays stalled, and `stall_policy` is "kill".
- The child is stalled during a shutdown, so it cannot read the command to drain.
- A handler is past its timeout. Nothing else can stop that handler. This does not apply during an
  outage of Redis, since a blocking call such as `delay` may be waiting for Redis.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from coordq.base import clock
from coordq.base.durations import format_duration
from coordq.engine.wire import REPLY_TIMEOUT_S
from coordq.work.worker.child_pool import ChildPool
from coordq.work.worker.child_process import ChildPhase, ChildProcess
from coordq.work.worker.settings import WorkerSettings
from coordq.work.worker.shared_claim_table import CounterField

CHECK_MAX_S: Final = 1.0
CHECK_MIN_S: Final = 0.1
BLOCKED_S: Final = 1.5
"""How long a child's event loop must be blocked before the parent enforces its timeouts."""

_log = logging.getLogger("coordq.worker")

OnStall = Callable[[ChildProcess, float], None]
"""Called with the child and for how many seconds its loop has been blocked."""


@dataclass(eq=False, repr=False)
class StallDetector:
    """Reports or kills children whose event loop has stopped running.

    Args:
        silent_s: Returns for how long Redis has not answered the heartbeats.
    """

    settings: WorkerSettings
    child_pool: ChildPool
    on_stall: OnStall
    silent_s: Callable[[], float]
    _outage_until: float = field(default=0.0, init=False)
    """Until when a child may still be waiting for Redis, in monotonic seconds."""

    async def run(self) -> None:
        """Checks all children periodically, until cancelled."""
        period_s = min(CHECK_MAX_S, max(CHECK_MIN_S, self.settings.stall_after_s / 4))
        last = clock.monotonic()
        while True:
            await asyncio.sleep(period_s)
            now = clock.monotonic()
            if self.silent_s() > self.settings.beat_s + CHECK_MAX_S:
                self._outage_until = now + REPLY_TIMEOUT_S
            # Skip the check after this process was itself suspended, since every child would look
            # stalled.
            if now - last < period_s + CHECK_MAX_S:
                for child in list(self.child_pool.children):
                    if child.phase in {ChildPhase.SERVING, ChildPhase.DRAINING}:
                        self._check(child)
            last = now

    def _check(self, child: ChildProcess) -> None:
        age_s = child.tick_age_s()
        limit_s = self.settings.stall_after_s
        if child.stalled and age_s < limit_s:
            child.stalled = False
            _log.info("%s runs again", child.label)
        elif not child.stalled and age_s > limit_s:
            child.stalled = True
            self._report(child, age_s)
        is_killed_by_policy = age_s > limit_s * 2 and self.settings.stall_policy == "kill"
        if is_killed_by_policy or self._holds_up_shutdown(child):
            _kill(child, "its loop is blocked")
        elif age_s > BLOCKED_S and clock.monotonic() > self._outage_until:
            self._kill_if_overdue(child)

    def _holds_up_shutdown(self, child: ChildProcess) -> bool:
        # A child needs its event loop to shut down, so a blocked loop delays the shutdown. There
        # are two exceptions: a child that runs RQ jobs has no event loop, and a child that has
        # announced its exit has only its shutdown hooks left to run.
        needs_loop = self.settings.rq is None and not child.exit_announced
        return child.stalled and needs_loop and self.child_pool.is_shutting_down

    def _report(self, child: ChildProcess, age_s: float) -> None:
        tasks = [claim.task_id for claim in child.claims()]
        age = format_duration(age_s * 1000)
        held = ", ".join(tasks[:5]) or "nothing"
        _log.warning(
            "%s is stalled: its loop has been blocked for %s; it holds %s", child.label, age, held
        )
        self.on_stall(child, age_s)

    def _kill_if_overdue(self, child: ChildProcess) -> None:
        """Kills a blocked child if one of its tasks or listeners is past its timeout."""
        now_ns = clock.monotonic() * 1e9
        # Find the overdue tasks that may be blocking the event loop. Ignore deadlines that passed
        # while the loop was still running: the child has handled those timeouts, and such a task is
        # listed only until its thread finishes. However, once the child counts as stalled, consider
        # all deadlines.
        since_ns = 0 if child.stalled else child.claim_table.get(CounterField.TICK)
        overdue = [claim for claim in child.claims() if since_ns < claim.deadline_ns < now_ns]
        if overdue:
            child.timed_out = frozenset(claim.member for claim in overdue)
            reason = f"task {overdue[0].task_id} is past its timeout and blocks the loop"
            _kill(child, reason, blamed=child.timed_out)
        elif since_ns < child.claim_table.get(CounterField.LISTENER_DEADLINE) < now_ns:
            _kill(child, "a listener is past its timeout, the loop is blocked", blamed=frozenset())


def _kill(child: ChildProcess, reason: str, *, blamed: frozenset[str] | None = None) -> None:
    _log.error("%s is killed: %s", child.label, reason)
    child.kill(blamed)
