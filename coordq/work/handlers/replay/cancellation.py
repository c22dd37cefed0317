"""Lets a handler run clean-up steps after a stop that ends its task, such as a cancel.

A running handler gets CancelledError, and cleans up in the same run. Any other end of a run refuses
the clean-up steps, and only tells Redis that there are some. If the task is cancelled later, it
gets a *clean-up run*: a replay in which the first call without an outcome raises CancelledError.
See lua/tasks/lib/clean_up_run.lua for the other side.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.work.handlers.replay.call_sites import CallSites
from coordq.work.handlers.replay.clean_up import CLEAN_UP_S
from coordq.work.handlers.replay.final_errors import causes
from coordq.work.handlers.replay.identity import running_task
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.journal.model import CANCELLED, STEP, STOPPED, Entry

if TYPE_CHECKING:
    from coordq.work.handlers.replay.run import DurableRun
    from coordq.work.handlers.replay.scope import DurableCall

_POLL_S: Final = 0.01
_THREADS_SHARE: Final = 1 / 3
"""How much of its time a clean-up waits for interrupted steps that still run in threads."""

_log: Final = logging.getLogger("coordq.worker")


class RunCancellation:
    """What one run may still do after it was told to stop."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self.earlier_reason: str = getattr(run.claim, "stop_reason", "")
        """In a clean-up run, why the task has to stop: cancelled or deadline."""
        self._is_allowed = bool(self.earlier_reason)
        self.may_retry = True
        """Whether the task can run again for a clean-up step that has failed."""
        self.deadline: float | None = None
        """When the clean-up has to end, in monotonic seconds; None until it has begun."""
        self.has_steps_left = False
        """Whether a clean-up step was refused or interrupted."""
        self.replayed_until: float = 0
        """The number of the last stored outcome that the handler has got."""
        self._earlier_branches: set[asyncio.Task[Any]] = set()
        self._cleaning_branches: set[asyncio.Task[Any]] = set()

    # -- for the executor ------------------------------------------------------------------------

    def allow(self, *, may_retry: bool) -> None:
        """Lets clean-up steps start, because the task ends with this run."""
        # Half-way through a replay, the handler does not know all that it has to clean up.
        needs_another_run = may_retry and not self.earlier_reason and self._is_replaying()
        self._is_allowed = not needs_another_run
        self.may_retry = may_retry
        self._earlier_branches = set(self._run.branches)

    def note_interrupted_steps(self) -> None:
        """Notes if the stop that is about to reach an async handler interrupts a clean-up step."""
        callers = {call.caller for call in self._run.scope.open_calls if call.kind == STEP}
        if any(CallSites(caller).clean_up() for caller in callers):
            self.has_steps_left = True

    def forbid(self) -> None:
        """Refuses further clean-up steps, and tells the running ones to stop."""
        self._is_allowed = False

    def start_clock(self) -> None:
        """Notes that the clean-up begins."""
        self.deadline = clock.monotonic() + CLEAN_UP_S

    @property
    def is_open(self) -> bool:
        """Whether clean-up steps may run now."""
        return self._is_allowed and not self._is_overdue

    @property
    def _is_overdue(self) -> bool:
        return self.deadline is not None and clock.monotonic() >= self.deadline

    def seconds_left(self) -> float:
        """Returns how long a clean-up that has begun may go on; 0 if there is none."""
        if self.deadline is None or not self._is_allowed:
            return 0.0
        return max(0.0, self.deadline - clock.monotonic())

    def has_clean_up(self) -> bool | None:
        """Returns whether the ended run has left clean-up steps, or None if it cannot tell."""
        if self._is_overdue:
            return False
        # A thread that is blocked in a step never comes to its `finally` block.
        is_blocked = self._run.main_task is None and bool(self._run.scope.running)
        if self.has_steps_left or is_blocked:
            return True
        return None if self._is_replaying() else False

    def end_replay(self) -> None:
        """Notes that the handler has come as far as its earlier runs."""
        self.replayed_until = float("inf")

    def _is_replaying(self) -> bool:
        for entry in reversed(self._run.history.outcomes.values()):
            if not entry.parent and entry.status != CANCELLED:
                return entry.number > max(self.replayed_until, self._run.skipped_until())
        return False

    async def wait_for_branches(self) -> None:
        """Waits for the branches that clean up, since a cancelled `asyncio.gather` does not."""
        if not self.is_open or not (self._earlier_branches or self._cleaning_branches):
            return
        await self._run.scope.order.settle()
        self._cleaning_branches.update(task for task in self._earlier_branches if task.cancelling())
        while self.seconds_left() and not all(task.done() for task in self._cleaning_branches):  # noqa: ASYNC110 - more may join
            await asyncio.sleep(_POLL_S)
        for task in self._cleaning_branches:
            task.cancel()

    # -- in the handler's thread -----------------------------------------------------------------

    def admits_caller(self) -> bool:
        """Returns whether the caller cleans up after a stop, and may do so now."""
        return self.is_open and self._is_called_to_clean_up()

    def warn_if_cleaning_up(self, method: str) -> None:
        """Says why a clean-up ends at a call that is no step, which nothing else would show."""
        if self.admits_caller():
            _log.warning(
                "task %s: ctx.%s has interrupted its clean-up, because a task that was stopped can "
                "only run steps. Use ctx.client or an ordinary sleep inside a step.",
                self._run.claim.id,
                method,
            )

    def note_refusal(self) -> None:
        """Notes that a call is refused or interrupted, because the run is ending."""
        self.has_steps_left = self.has_steps_left or self._is_called_to_clean_up()

    def _is_called_to_clean_up(self) -> bool:
        step = self._run.steps.current
        if step is not None and step.is_after_stop:
            return not step.is_abandoned
        # Before the stop, a CancelledError comes from a timeout in the handler.
        stops = (asyncio.CancelledError, Suspended) if self._run.is_stopped else (Suspended,)
        if any(isinstance(cause, stops) for cause in causes(sys.exception())):
            return True
        task = running_task()
        is_new_branch = task is not None and task not in self._earlier_branches
        return CallSites(self._run.main_task if is_new_branch else None).clean_up()

    # -- on the event loop -----------------------------------------------------------------------

    async def before_start(self, call: DurableCall) -> None:
        """Prepares for a call that has no outcome. In a clean-up run, this may be the cancel."""
        self.end_replay()
        if call.scope.is_closed:
            return
        if call.is_after_stop:
            await self._begin_clean_up()
            await self._wait_for_threads(call)
        elif self.earlier_reason and not self._has_inner_outcomes(call):
            await self._cancel_at(call)

    async def _begin_clean_up(self) -> None:
        run = self._run
        task = running_task()
        if task is not None and run.main_task is not None and task is not run.main_task:
            self._cleaning_branches.add(task)
        if self.deadline is None:
            self.start_clock()
            if not run.history.stopped_at:
                run.writer.add(Entry(STOPPED))
        await run.writer.flush()

    async def _wait_for_threads(self, call: DurableCall) -> None:
        """Lets interrupted steps return, or a booking could be made after it was released."""
        prefix = f"{call.scope.step_id}/" if call.scope.step_id else ""
        in_threads = self._run.steps.in_threads
        interrupted = {
            step
            for step in in_threads.copy()
            if step.id.startswith(prefix) and not step.is_after_stop
        }
        # Not for all of the time, since a thread may be stuck until the clean-up has run.
        while interrupted & in_threads and self.seconds_left() > CLEAN_UP_S * (1 - _THREADS_SHARE):
            await asyncio.sleep(_POLL_S)
            if not self.is_open:
                raise asyncio.CancelledError

    def _has_inner_outcomes(self, call: DurableCall) -> bool:
        """Returns whether a step has to be entered, since its own steps may need a clean-up."""
        outcomes = self._run.history.outcomes.values()
        return call.kind == STEP and any(entry.parent == call.id for entry in outcomes)

    async def _cancel_at(self, call: DurableCall) -> None:
        run = self._run
        order = call.scope.order
        # The other branches first get all outcomes that they had before the cancel.
        call.turn = order.reserve(run.history.stopped_at or run.writer.next_number())
        await order.wait(call.turn)
        if not run.is_stopped:
            run.backend.stop(run.claim, self.earlier_reason)
        # That cancels the handler's asyncio task, which must arrive here and not in the clean-up.
        await order.settle()
        raise asyncio.CancelledError
