"""Keeps the time that runs wait for Redis or for a limit from counting towards their timeouts."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from coordq.base import clock
from coordq.work.handlers import run_control
from coordq.work.worker.child.running.batcher import TaskBatcher
from coordq.work.worker.child.running.execution import Execution

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim

_log: Final = logging.getLogger("coordq.worker")


class RunTimeouts:
    """The timeouts of an executor's runs.

    Args:
        running: The executor's runs, by claim key.
    """

    def __init__(self, running: Mapping[str, Execution], batcher: TaskBatcher) -> None:
        self._running = running
        self._batcher = batcher
        self.on_extended: Callable[[float], None] = lambda _: None
        """Lets an isolated process report a timeout extension, in seconds, to its worker."""

    def extend(self, claim: CurrentClaim, seconds: float) -> None:
        """Extends a run's timeout by the time spent waiting for a limit or for Redis."""
        run = self._running.get(claim.key)
        if run is not None and run.timeout_ms:
            run.extend_timeout(seconds)
            self.on_extended(seconds)

    def seconds_left(self, claim: CurrentClaim) -> float:
        """Returns the time until a run's timeout, or infinity if the run has no timeout."""
        run = self._running.get(claim.key)
        if run is None or run.ctx is None or run.ctx.deadline is None:
            return math.inf
        return run.ctx.deadline - clock.monotonic()

    def may_continue(self, claim: CurrentClaim) -> bool:
        """Returns whether a claim runs here, and was not stopped or still has time to clean up."""
        run = self._running.get(claim.key)
        return run is not None and (run.reason is None or run.clean_up_left_s() > 0)

    def wait_for_redis(self, claim: CurrentClaim, seconds: float) -> None:
        """Keeps the next `seconds` from counting towards the timeouts of a run and its steps."""
        if run := self._running.get(claim.key):
            now = clock.monotonic()
            # Several of the run's calls may be waiting for Redis at once. To avoid counting the
            # same time twice, count only the part of this wait that does not overlap earlier waits.
            new_s = now + seconds - max(now, run.waits_for_redis_until)
            if new_s > 0:
                run.waits_for_redis_until = now + seconds
                self._extend_timeouts(run, new_s)

    def all_have_waited(self, since: float) -> None:
        """Keeps the time from `since` until now from counting towards the timeouts of any run."""
        now = clock.monotonic()
        for run in self._running.values():
            new_s = now - max(since, run.waits_for_redis_until)
            if new_s > 0:
                run.waits_for_redis_until = now
                self._extend_timeouts(run, new_s)

    def _extend_timeouts(self, run: Execution, seconds: float) -> None:
        self.extend(run.claim, seconds)
        # Also extend the timeout of every running step. The steps' writes are sent together, so
        # Redis delays all of them.
        if run.ctx is not None:
            run_control.extend_step_timeouts(run.ctx, seconds)
        if batch := self._batcher.runs.get(run.claim.key):
            batch.extend_timeout(seconds)

    def on_wait_for_memory(self, claim: CurrentClaim, seconds: float) -> bool:
        """Extends a run's timeouts while Redis is full. Returns False if the run must stop."""
        run = self._running.get(claim.key)
        if run is None or not self.may_continue(claim):
            return False
        if not run.has_waited_for_memory:
            run.has_waited_for_memory = True
            _log.warning(
                "%s (%s) waits until Redis has room. Run `coordq doctor`", claim.id, claim.name
            )
        self.wait_for_redis(claim, seconds)
        return True
