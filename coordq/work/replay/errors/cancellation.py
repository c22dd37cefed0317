"""Lets a handler run clean-up steps after its task is cancelled or exceeds its total timeout.

Both events are called a *stop*. A running handler gets CancelledError, and has `CLEAN_UP_S` to
clean up in the same run. Running steps with `cleanup=True` are *spared*, that is, not interrupted.

Suspending at a wait also raises an exception in the handler. Steps in `finally` blocks are not run
at that point, because the task will continue later. If the task is cancelled during the wait, it
gets an extra *clean-up run* for those steps. That run replays the handler, and raises
CancelledError at the first new call that is not a clean-up step. A handler that returns right after
its last wait never sees the cancellation, and so keeps its result.

The Redis side is in lua/tasks/lib/clean_up_run.lua.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, TypeGuard

from coordq.base import clock
from coordq.work.journal.model import CANCELLED, STEP, STOPPED, WAIT, Entry
from coordq.work.replay.errors.clean_up import CLEAN_UP_S
from coordq.work.replay.identity import framework_call, running_task
from coordq.work.replay.inspection import outer_errors
from coordq.work.replay.inspection.loop_watch import current_watch
from coordq.work.tasks.control_exceptions import Suspended

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.scope import DurableCall
    from coordq.work.replay.steps.steps import StepCall

_POLL_S: Final = 0.01
_THREADS_SHARE: Final = 1 / 3
"""How long clean-up steps wait for cancelled steps whose threads are still running.

The value is a fraction of `CLEAN_UP_S`.
"""

_log: Final = logging.getLogger("coordq.worker")


class RunCancellation:
    """Decides which steps a run may still execute after it has been told to stop."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self.earlier_reason: str = run.claim.stop_reason
        """Why the task was stopped before this run began: "cancelled" or "deadline".

        If set, this run only replays the handler to reach its clean-up steps. Normally it is empty.
        """
        self._is_allowed = bool(self.earlier_reason)
        self.handler_saw_stop = bool(run.journal.stopped_at)
        """Whether the handler has already received a CancelledError for the task's cancellation.

        Only two cases are tracked: the error was raised in an earlier run, or `ctx.continue_as_new`
        raised it in this run.
        """
        self.may_retry = True
        """Whether the task may run again to retry a failed clean-up step."""
        self.deadline: float | None = None
        """When the clean-up has to end, in monotonic seconds; None until it has begun."""
        self._spared_steps: set[StepCall] = set()
        """The steps with `cleanup=True` that were running when the run was stopped."""
        self._unfinished_steps: set[StepCall] = set()
        """The clean-up steps that are still running, or were interrupted by the end of the run."""
        self._has_refused_step = False
        self._spared_tasks: set[asyncio.Task[Any]] = set()
        """The asyncio tasks whose cancellation is deferred until a `cleanup=True` step ends."""
        self.replayed_until: float = 0
        """The entry number of the last stored outcome delivered to the handler."""
        self._earlier_branches: set[asyncio.Task[Any]] = set()
        self._cleaning_branches: set[asyncio.Task[Any]] = set()

    # -- Methods that the executor calls -----------------------------------------------------------

    def allow(self, *, may_retry: bool) -> None:
        """Allows clean-up steps to start, because the task is being stopped.

        If the handler is still replaying and `may_retry` is set, the clean-up may be left to the
        next run instead.
        """
        # A handler that is stopped partway through a replay has not yet seen all the resources that
        # its steps created. It would clean up only some of them. So leave the clean-up to the next
        # run, provided that there can be one.
        needs_another_run = may_retry and not self.earlier_reason and self.is_replaying()
        self._is_allowed = not needs_another_run
        self.may_retry = may_retry
        self._earlier_branches = set(self._run.branches)
        if self._is_allowed:
            self._spare_declared_steps()

    def _spare_declared_steps(self) -> None:
        for step in self._unfinished_steps.copy():
            if step.options.cleanup and step in step.scope.running and not step.is_after_stop:
                self._spared_steps.add(step)
                for call in (step, *_calls_inside(step)):
                    call.is_after_stop = True
        if self._spared_steps:
            # Defer `_note_stop`, so that the executor cancels the handler first. `_note_stop`
            # starts the clean-up period, and from then on the executor would not cancel the
            # handler.
            asyncio.get_running_loop().call_soon(self._note_stop)
            callers = (step.task for step in self._spared_steps)
            self._cleaning_branches.update(filter(self._is_branch, callers))

    @property
    def may_keep_result(self) -> bool:
        """Whether the handler's result may be kept, although the task was told to stop.

        True if the handler returned right after its last wait and never saw the cancellation.
        """
        if self._run.order.first_open_wait() is not None:
            # Discard the result. The handler returned without reaching a wait that an earlier run
            # left unanswered.
            return False
        calls = self._run.journal.calls()
        return not self.handler_saw_stop and bool(calls) and calls[-1].kind == WAIT

    def forbid(self) -> None:
        """Rejects further clean-up steps, and tells the running ones to stop."""
        self._is_allowed = False

    def release_data(self) -> None:
        """Drops the references to steps and asyncio tasks once the run is over."""
        self._spared_steps.clear()
        self._unfinished_steps.clear()
        self._earlier_branches.clear()
        self._cleaning_branches.clear()

    def start_clock(self) -> None:
        """Sets the clean-up deadline to `CLEAN_UP_S` from now."""
        self.deadline = clock.monotonic() + CLEAN_UP_S

    @property
    def is_open(self) -> bool:
        """Whether clean-up steps may run now."""
        return self._is_allowed and not self.is_overdue

    @property
    def is_overdue(self) -> bool:
        """Whether the time for the clean-up is over."""
        return self.deadline is not None and clock.monotonic() >= self.deadline

    def seconds_left(self) -> float:
        """Returns the seconds left for the clean-up, or 0 if no clean-up is in progress."""
        if self.deadline is None or not self._is_allowed:
            return 0.0
        return max(0.0, self.deadline - clock.monotonic())

    def has_steps_left(self) -> bool:
        """Returns whether any clean-up step may be unfinished because the run ended too soon."""
        # A sync handler that is still inside a step has not reached its `finally` blocks, so assume
        # that it has clean-up steps left.
        is_blocked = self._run.main_task is None and bool(self._run.scope.running)
        return self._has_refused_step or bool(self._unfinished_steps) or is_blocked

    def end_replay(self) -> None:
        """Records that the handler has caught up with its earlier runs."""
        self.replayed_until = float("inf")

    def is_replaying(self) -> bool:
        """Returns whether any stored outcome has not been delivered to the handler yet."""
        for entry in reversed(self._run.journal.outcomes.values()):
            if not entry.parent and entry.status != CANCELLED:
                return entry.number > max(self.replayed_until, self._run.skipped_until())
        return False

    async def wait_for_branches(self) -> None:
        """Waits for the handler's other asyncio tasks to finish their clean-up steps.

        The handler may end first, as a cancelled `asyncio.gather` does not wait for all its
        members.
        """
        if not self.is_open or not (self._earlier_branches or self._cleaning_branches):
            return
        await self._run.scope.order.settle()
        self._cleaning_branches.update(task for task in self._earlier_branches if task.cancelling())
        while self.seconds_left() and not all(task.done() for task in self._cleaning_branches):  # noqa: ASYNC110 - more may join
            await asyncio.sleep(_POLL_S)
        for task in self._cleaning_branches:
            task.cancel()

    # -- Methods that run in the handler's thread --------------------------------------------------

    def admits_caller(self, *, is_declared: bool = False) -> bool:
        """Returns whether the caller is clean-up code, which may still run in a cancelled task.

        Args:
            is_declared: Whether the call is a step with `cleanup=True`.
        """
        return self.is_open and (is_declared or self._is_called_to_clean_up())

    def note_step(self, step: StepCall) -> None:
        """Records whether a new step may run although its task was cancelled or timed out.

        A clean-up step is also tracked until it finishes.
        """
        step.is_after_stop = self.admits_caller(is_declared=step.options.cleanup)
        if step.cleans_up() and step.name not in self._run.journal.outcomes:
            self._unfinished_steps.add(step)

    def warn_if_cleaning_up(self, method: str) -> None:
        """Logs a warning if a cancelled task's clean-up code makes a call other than a step.

        Such a call aborts the clean-up. Without the warning, the abort would go unnoticed.
        """
        if self.admits_caller():
            _log.warning(
                "task %s: ctx.%s has interrupted its clean-up, because a task that was stopped can "
                "only run steps. Use ctx.client or an ordinary sleep inside a step.",
                self._run.claim.id,
                method,
            )

    def note_refusal(self, *, is_declared: bool) -> None:
        """Called when a step is rejected because the run is ending.

        If it is a clean-up step, this records that the task still has clean-up to do.
        """
        self._has_refused_step |= is_declared or self._is_called_to_clean_up()

    def _is_called_to_clean_up(self) -> bool:
        step = self._run.steps.current
        if step is not None and step.is_after_stop:
            return not step.is_abandoned
        if framework := framework_call.get():
            return framework.handling is not None
        if sys.exception() is not None:
            return True
        main_thread = self._run.main_thread
        if main_thread is not None and main_thread is not threading.current_thread():
            return bool(outer_errors.around_thread(main_thread).errors)
        # An asyncio task counts as clean-up code only if it was started while an error was being
        # handled. An older one is doing ordinary work, even if a `finally` block now awaits it.
        return bool(outer_errors.inherited_by(running_task() or threading.current_thread()))

    # -- Methods that run on the event loop --------------------------------------------------------

    def holds_back_cancel(self, step: StepCall) -> bool:
        """Defers a cancellation so that a running `cleanup=True` step can finish.

        Returns whether the cancellation was deferred.
        """
        task = running_task()
        if task is None or step not in self._spared_steps or not self.is_open:
            return False
        self._spared_tasks.add(task)
        return True

    def _pass_on_cancel(self) -> None:
        """Delivers the cancellations that were deferred to let `cleanup=True` steps finish.

        Does nothing while a clean-up step is still running.
        """
        if any(step.is_after_stop and not step.is_abandoned for step in self._unfinished_steps):
            return
        for task in self._spared_tasks:
            if self._is_branch(task) or current_watch().is_handler_running:
                task.uncancel()  # do not count the same cancellation twice
                task.cancel()
        self._spared_tasks.clear()

    def note_end(self, step: StepCall, outcome: Entry | BaseException) -> None:
        """Records that a step has ended.

        A clean-up step that was interrupted by the end of the run still counts as unfinished.
        """
        if step.is_after_stop and step not in self._spared_steps:
            is_stopped = not self.is_open
        else:
            is_stopped = self._run.is_stopped
        # Mark the step as finished, unless the end of the run interrupted it. A step that the
        # handler itself cancelled, for example with a timeout, also counts as finished.
        is_ending = is_stopped or step.scope.is_closed
        if not (is_ending and isinstance(outcome, asyncio.CancelledError | Suspended)):
            self._unfinished_steps.discard(step)
        if self._spared_tasks and not isinstance(outcome, GeneratorExit):
            asyncio.get_running_loop().call_later(_POLL_S, self._pass_on_cancel)

    async def before_start(self, call: DurableCall) -> None:
        """Prepares for a new step, spawn or wait in a task that may have been cancelled.

        If this run exists only to clean up, a call that is not part of the clean-up raises
        CancelledError here.
        """
        self.end_replay()
        if call.scope.is_closed:
            return
        if call.is_after_stop:
            self._cleaning_branches.update(filter(self._is_branch, [running_task()]))
            self._note_stop()
            await self._run.writer.flush()
            await self._wait_for_threads(call)
        elif self.earlier_reason and not self._has_inner_outcomes(call):
            await self._cancel_at(call)

    def _is_branch(self, task: object) -> TypeGuard[asyncio.Task[Any]]:
        main_task = self._run.main_task
        return task is not None and main_task is not None and task is not main_task

    def _note_stop(self) -> None:
        if self.deadline is None:
            self.start_clock()
            if not self._run.journal.stopped_at:
                self._run.writer.add(Entry(STOPPED))

    async def _wait_for_threads(self, call: DurableCall) -> None:
        """Waits for interrupted steps that are still running in threads.

        Otherwise such a step could create a resource after the clean-up has tried to delete it.
        """
        prefix = f"{call.scope.step_id}/" if call.scope.step_id else ""
        in_threads = self._run.steps.in_threads
        in_scope = [step for step in in_threads.copy() if step.id.startswith(prefix)]
        interrupted = {step for step in in_scope if not step.is_after_stop}
        # Wait for the threads, but only for part of the clean-up period. A thread may be blocked on
        # a resource, and unable to finish until the clean-up step closes that resource.
        while interrupted & in_threads and self.seconds_left() > CLEAN_UP_S * (1 - _THREADS_SHARE):
            await asyncio.sleep(_POLL_S)
            if not self.is_open:
                raise asyncio.CancelledError

    def _has_inner_outcomes(self, call: DurableCall) -> bool:
        """Returns whether `call` is a step whose nested calls have outcomes in the journal.

        The effects of those nested calls may need to be cleaned up.
        """
        outcomes = self._run.journal.outcomes.values()
        return call.kind == STEP and any(entry.parent == call.id for entry in outcomes)

    async def _cancel_at(self, call: DurableCall) -> None:
        run = self._run
        order = call.scope.order
        # Before raising CancelledError, let the handler's parallel code receive every outcome that
        # was stored before the task was cancelled.
        call.turn = order.reserve(run.journal.stopped_at or run.writer.next_number())
        await order.wait(call.turn)
        if not run.is_stopped:
            run.backend.stop(run.claim, self.earlier_reason)
        # Stopping the run cancels the handler. Yield to the event loop, so that the resulting
        # CancelledError arrives now. If it arrived later, it would interrupt the handler's clean-up
        # code.
        await order.settle()
        raise asyncio.CancelledError


def _calls_inside(step: Any) -> Iterator[DurableCall]:
    """Yields the steps and spawns in progress inside a step, at any depth."""
    if step.kind == STEP and step.has_inner_calls:
        for call in step.inner_scope.open_calls:
            yield call
            yield from _calls_inside(call)
