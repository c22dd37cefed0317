"""Hands a run over to another worker between two steps, so that a shutdown cuts off no step.

The hand-over ends the run as a wait does. Running steps are stored first, and neither the handler's
`finally` blocks nor a framework's error handling can start a step afterwards.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NoReturn

from coordq.base import clock
from coordq.work.tasks.control_exceptions import HandedOver

if TYPE_CHECKING:
    from coordq.work.handlers.drain import Drain
    from coordq.work.handlers.replay.run import DurableRun
    from coordq.work.handlers.replay.steps.steps import StepCall

POLL_S: Final = 0.05


class HandOver:
    """Decides which steps of a run are left to another worker. `drain` is None in a fake run."""

    def __init__(self, run: DurableRun, drain: Drain | None) -> None:
        self._run = run
        self._drain = drain
        self._left_steps: set[StepCall] = set()

    @property
    def is_due(self) -> bool:
        """Whether the worker has been draining for so long that no new work should start."""
        return self._drain is not None and clock.monotonic() >= self._drain.hand_over_at

    def applies_to(self, step: StepCall) -> bool:
        """Returns whether a step must not start here. A record only stores finished work."""
        if not self.is_due or step.parent is not None:
            return False
        return not step.options.is_record and not step.cleans_up()

    async def end_run_at(self, step: StepCall) -> NoReturn:
        """Ends the run instead of starting a step."""
        run, scope = self._run, step.scope
        self._left_steps.add(step)
        try:
            # A closed scope would reject the records of parallel nodes, which would then run again.
            while not scope.is_closed and self._has_busy_section():  # noqa: ASYNC110 - sections end in other threads
                await asyncio.sleep(POLL_S)
        finally:
            # If a timeout has cancelled this step meanwhile, the handler must not act on that.
            if not run.is_stopped:
                scope.close_for(HandedOver(step.key))
        raise await scope.unwind()

    def _has_busy_section(self) -> bool:
        """Returns whether a running section has reached neither a wait nor the hand-over."""
        stopped_calls = [*self._left_steps, *self._run.waits.suspension.blocked]
        return not self._run.sections.are_all_waiting(stopped_calls)
