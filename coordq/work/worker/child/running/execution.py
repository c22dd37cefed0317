"""One run of a task, and how it is stopped.

A run goes through these states, and only the methods of `Execution` move it on:

    running  -- stop() ---------->  stopping  -- finish_stop() -->  ended
    running  -- mark_ended() ---->  ended     -- reopen() ------->  running
    running  -- pause() --------->  ended     -- resume(), evict() -->  running

A run is stopped by cancelling its asyncio task. The first of the `stop_reasons` counts, except that
"lost" overrides: when another worker has the claim, there is nothing to report. A handler that goes
on regardless is cancelled again, every `grace_s` seconds. If the stop ends the task, clean-up steps
get more time: see `handlers/replay/errors/cancellation.py`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.base.subprocesses import SubprocessOwner
from coordq.base.terminal import printable
from coordq.work.handlers import run_control
from coordq.work.handlers.replay.identity import running_task
from coordq.work.handlers.replay.inspection.asyncio_tasks import stack_of
from coordq.work.tasks.control_exceptions import JournalMismatch
from coordq.work.tasks.stored_error import TimedOut, is_own_frame
from coordq.work.worker.child.running.outcomes import attempts_of
from coordq.work.worker.child.running.run_memory import RunClaims
from coordq.work.worker.child.running.stop_reasons import GIVEN_BACK, LOST, SUSPENDED, TIMEOUT

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context
    from coordq.work.handlers.handler import Handler
    from coordq.work.handlers.replay.errors.cancellation import RunCancellation
    from coordq.work.tasks.calls.claim import Claim
    from coordq.work.tasks.control_exceptions import Suspended

STUCK_CANCELLATIONS: Final = 3
"""A handler that needs so many is stuck. The second one may only have to end a slow cleanup."""

_log: Final = logging.getLogger("coordq.worker")


class Execution:
    """One run of a task, in the asyncio task that created this object."""

    __slots__ = (
        "_cancellations",
        "_grace_s",
        "_queued_at",
        "_timer",
        "_total_deadline",
        "_uncounted_s",
        "claim",
        "claims",
        "ctx",
        "ended",
        "handler",
        "has_read_journal",
        "is_paused",
        "phase",
        "reason",
        "subprocesses",
        "task",
        "waits_for_memory_until",
    )

    def __init__(self, claim: Claim, handler: Handler, *, grace_s: float) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.claim = claim
        self.claims = RunClaims((claim,))
        """The value of `current_claims`. It is a list, so that all branches see a new claim."""
        self.is_paused = False
        """Whether it has set out to wait in memory, and has not resumed."""
        self.handler = handler
        self.has_read_journal = False
        """Whether the process of an isolated, held task has reported the end of its replay."""
        self.ctx: Context | None = None
        self.reason: str | None = None
        """Why it was told to stop, if it was."""
        self.phase = "exception"
        """The reason of a failure if an exception is raised now."""
        self.ended = False
        """The handler has ended: it cannot be stopped any more."""
        self.task: asyncio.Task[Any] = task
        self.subprocesses = SubprocessOwner()
        self.subprocesses.claims = self.claims
        self._timer: asyncio.TimerHandle | None = None
        self._cancellations = 0
        self._grace_s = grace_s
        self._queued_at: float | None = None
        """Since when it waits for a free thread, in monotonic seconds."""
        self.waits_for_memory_until = 0.0
        """When its last wait for a full Redis ends, in monotonic seconds."""
        self._uncounted_s = 0.0
        """How long its earlier waits took, for a thread, a limit or a missing call."""
        self._total_deadline = math.inf

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in its asyncio task, and not in the garbage collector."""
        return running_task() is self.task

    @property
    def ignores_cancellation(self) -> bool:
        """Whether the handler keeps catching CancelledError, as a bare `except` in a loop does."""
        # Not a listener: its delivery would not count, so one message could end child after child.
        return self._cancellations >= STUCK_CANCELLATIONS and not self.handler.handles_messages

    @property
    def timeout_ms(self) -> int:
        """The timeout: of the task, else of its handler; 0 for none."""
        return self.claim.spec.timeout_ms or self.handler.timeout_ms

    @property
    def suspension(self) -> Suspended | None:
        """What the handler waits for, if it was suspended: then the run is over."""
        return None if self.ctx is None else run_control.stop_reason(self.ctx)

    def deadline(self) -> float | None:
        """Returns when the timeout or total timeout ends the run, in monotonic seconds, or None.

        Redis reports with the claim how much of the total timeout is left, so neither the worker's
        clock nor the producer's matters.
        """
        total_ms = self.claim.spec.total_timeout_ms
        timeout_ms = self.timeout_ms
        if not total_ms:
            return clock.monotonic() + timeout_ms / 1000 if timeout_ms else None
        left_ms = total_ms if self.claim.total_left_ms is None else self.claim.total_left_ms
        if timeout_ms:
            left_ms = min(left_ms, timeout_ms)
        return clock.monotonic() + left_ms / 1000

    def update_late_context(self) -> None:
        """Tells a context that was made while the handler ran what has happened before."""
        assert self.ctx is not None
        timer = self._timer
        if self.reason is not None:
            self._tell_handler(self.reason, is_first_stop=True)
        elif timer is not None and self.ctx.deadline is not None:
            left_s = timer.when() - self.task.get_loop().time() + self._uncounted_s
            timeout_at = clock.monotonic() + left_s
            self.ctx.deadline = min(self.ctx.deadline, timeout_at, self._total_deadline)

    def set_timeout(self, timeout_ms: int) -> None:
        """Stops the run after `timeout_ms`, with the reason "timeout"."""
        if self.claim.spec.total_timeout_ms and self.claim.total_left_ms is not None:
            self._total_deadline = clock.monotonic() + self.claim.total_left_ms / 1000
        self._timer = self.task.get_loop().call_later(timeout_ms / 1000, self._on_timeout, 0.0)

    def limit_replay(self, seconds: float) -> None:
        """Stops a clean-up run after this time, if its handler has not come to a new call."""
        self._timer = self.task.get_loop().call_later(seconds, self.stop, self.claim.stop_reason)

    def pause_timeout(self) -> None:
        """Pauses the timeout while the run waits for a free thread."""
        self._queued_at = clock.monotonic()

    def resume_timeout(self) -> None:
        """Counts the time again. It is called in the thread that the run has waited for."""
        self.extend_timeout(self._current_wait_s())
        self._queued_at = None

    def extend_timeout(self, waited_s: float) -> None:
        """Does not count a time in which the run has only waited."""
        self._uncounted_s += waited_s
        if self.ctx is not None and self.ctx.deadline is not None:
            self.ctx.deadline = min(self.ctx.deadline + waited_s, self._total_deadline)

    def _current_wait_s(self) -> float:
        queued_at = self._queued_at  # a thread may reset it at any time
        return 0.0 if queued_at is None else clock.monotonic() - queued_at

    def _on_timeout(self, added_s: float) -> None:
        """Stops the run, or extends its timeout by the time that it has waited for threads.

        A replay may also finish its wait for a missing call, which decides if the task is held.

        Args:
            added_s: How much of that time was added by earlier extensions.
        """
        if isinstance(self.suspension, JournalMismatch):
            self.stop(SUSPENDED)
            return
        if self.ctx is not None:
            self.extend_timeout(run_control.idle_wait_s(self.ctx))
        waited_s = self._current_wait_s() + self._uncounted_s
        if waited_s <= added_s:
            self.stop(TIMEOUT)
            return
        loop = self.task.get_loop()
        self._timer = loop.call_later(waited_s - added_s, self._on_timeout, waited_s)

    def mark_ended(self) -> None:
        """Notes that the handler has ended. If it was not stopped before, it cannot be now."""
        self.ended = self.reason is None

    def make_final(self) -> None:
        """Notes that the outcome is decided, whether or not the run was stopped."""
        self.ended = True

    def reopen(self) -> None:
        """Lets the run be stopped again, because more of its work follows the handler."""
        self.ended = False

    def pause(self) -> None:
        """Notes that the run begins to wait in memory. Redis handles stops from now on."""
        self.is_paused = True
        self.ended = True
        self._stop_timer()

    def resume(self, claim: Claim) -> None:
        """Goes on with a new claim. The timeout begins anew, as it would for a replay."""
        assert self.ctx is not None
        self.claim = self.claims[0] = claim
        self.is_paused = False
        self.ended = False
        self._uncounted_s = 0.0
        self.ctx.deadline = self.deadline()
        if timeout_ms := self.timeout_ms:
            self.set_timeout(timeout_ms)

    def evict(self) -> None:
        """Limits the time in which a paused handler unwinds, since its next run waits for that."""
        self.ended = False
        self._timer = self.task.get_loop().call_later(self._grace_s, self.stop, SUSPENDED)

    def stop_remaining_threads(self) -> None:
        """Makes the outcome final, and asks the threads that outlive the handler to stop."""
        self.ended = True
        if cancellation := self.cancellation:
            cancellation.forbid()
        if self.ctx is not None:
            run_control.stop(self.ctx)

    def stop(self, reason: str) -> bool:
        """Tells the run to stop, and returns whether that was still possible."""
        if self.ended:
            return False
        if reason == SUSPENDED and self.is_current:
            return False  # the exception `Suspended` already ends this asyncio task
        is_first_stop = self.reason is None
        ends_clean_up = reason in GIVEN_BACK and self.clean_up_left_s() > 0
        if is_first_stop or ends_clean_up or reason == LOST:
            self.reason = reason
        self._tell_handler(reason, is_first_stop=is_first_stop)
        # A sync handler was cancelled before, and the wait for its thread must go on.
        is_in_thread = not self.handler.is_async and self.handler.isolation == "none"
        if is_first_stop or (ends_clean_up and not (is_in_thread and self._cancellations)):
            self._cancel()
        return True

    def _tell_handler(self, reason: str, *, is_first_stop: bool) -> None:
        # First, because the thread of a sync handler may see `ctx.cancelled` at once.
        if cancellation := self.cancellation:
            if reason in GIVEN_BACK:
                cancellation.forbid()
            elif is_first_stop and self._ends_task(reason):
                cancellation.allow(may_retry=reason != TIMEOUT)
        if self.ctx is not None:
            run_control.stop(self.ctx)

    def _ends_task(self, reason: str) -> bool:
        if reason != TIMEOUT:
            return reason != SUSPENDED
        if self.is_trying_held_task:
            return False
        has_attempts = self.claim.attempt < attempts_of(self.claim, self.handler)
        return not has_attempts or not self.handler.may_retry(TimedOut())

    @property
    def cancellation(self) -> RunCancellation | None:
        """What the handler may do after a stop; None if it cannot have steps."""
        return None if self.ctx is None else run_control.cancellation(self.ctx)

    @property
    def earlier_reason(self) -> str:
        """In a clean-up run, why the task has to stop; otherwise empty."""
        return "" if self.handler.handles_messages else self.claim.stop_reason

    @property
    def is_trying_held_task(self) -> bool:
        """Whether the task is held, and its handler has yet to read some of the journal."""
        if self.handler.handles_messages or self.has_read_journal:
            return False
        return self.claim.is_held and (self.ctx is None or run_control.has_unread(self.ctx))

    @property
    def must_stop(self) -> bool:
        """Whether a stop decides the outcome: one of this run, or one that it cleans up after."""
        return self.reason is not None or bool(self.earlier_reason)

    @property
    def must_end_subprocesses(self) -> bool:
        """Whether it has started any, and was interrupted by something other than a wait."""
        is_interrupted = self.reason not in {None, SUSPENDED} or self.subprocesses.has_timed_out
        return self.subprocesses.has_started_any and is_interrupted

    @property
    def has_outrun_stop(self) -> bool:
        """Whether it is a clean-up run whose handler has returned without getting the stop.

        Only a task whose last wait was answered before the stop came keeps its result.
        """
        if self.reason is not None or self.suspension is not None:
            return False
        if self.handler.validate_by:  # its result would need a child, which cannot start now
            return False
        return self.cancellation is not None and self.cancellation.may_keep_result

    @property
    def is_newly_stopped(self) -> bool:
        """Whether it was stopped from outside, and is not yet the clean-up run of that stop."""
        return self.reason not in {None, TIMEOUT} and not self.earlier_reason

    @property
    def retries_clean_up(self) -> bool:
        """Whether a clean-up step has failed, and the task has to wait for its next attempt."""
        may_go_on = self.reason not in GIVEN_BACK and self.clean_up_left_s() > 0
        return may_go_on and self.suspension is not None

    @property
    def cannot_replay_for_clean_up(self) -> bool:
        """Whether it is a clean-up run whose code does not fit the journal. Other code may."""
        is_mismatch = isinstance(self.suspension, JournalMismatch)
        return is_mismatch and bool(self.earlier_reason) and self.reason not in GIVEN_BACK

    @property
    def may_clean_up(self) -> bool:
        """Whether the handler has to stop, and may still run clean-up steps."""
        return self.cancellation is not None and self.cancellation.is_open

    def clean_up_left_s(self) -> float:
        """Returns how long the handler may go on with its clean-up; 0 if none has begun."""
        return self.cancellation.seconds_left() if self.cancellation else 0.0

    async def wait_for_clean_up(self) -> None:
        """Waits for the branches of a stopped handler that still clean up."""
        if self.cancellation is not None:
            await self.cancellation.wait_for_branches()

    def _cancel(self) -> None:
        if self.ended:
            return
        # A cancellation would interrupt the clean-up steps, so it waits until their time is up.
        if left_s := self.clean_up_left_s():
            self._stop_timer()
            self._timer = self.task.get_loop().call_later(left_s, self._cancel)
            return
        if self._cancellations:
            _log.warning("task %s (%s) does not stop", self.claim.id, self.claim.name)
        self._cancellations += 1
        self.task.cancel()
        self._cancel_again_later()

    def _cancel_again_later(self) -> None:
        self._stop_timer()
        self._timer = self.task.get_loop().call_later(self._grace_s, self._cancel)

    @contextmanager
    def no_repeated_cancellation(self) -> Iterator[None]:
        """Pauses the repeated cancellation of a stopped run, while it waits for its code."""
        was_stopped = self.reason is not None
        if was_stopped:
            self._stop_timer()
        yield
        if was_stopped:
            self._cancel_again_later()

    async def finish_stop(self, error: asyncio.CancelledError | None) -> None:
        """Waits for the clean-up of a handler that has ended, and settles `reason`.

        Args:
            error: What the handler raised. It is raised again if somebody else has cancelled it.
        """
        self.undo_cancellation(error)
        await self.wait_for_clean_up()
        self.reason = self.reason or self.earlier_reason or None

    def undo_cancellation(self, error: asyncio.CancelledError | None) -> None:
        """Undoes the cancellations by `stop`, and raises `error` if somebody else's remains."""
        self.ended = True
        self._stop_timer()
        # asyncio counts requests to cancel. Without ours, the count shows those of others.
        for _ in range(self._cancellations):
            self.task.uncancel()
        self._cancellations = 0
        if error is not None and self.task.cancelling():
            raise error

    def log_stack(self) -> None:
        """Logs where the handler waits at an `await`, which the stacks of threads do not show."""
        frames = [(frame, frame.f_lineno) for _, frame in stack_of(self.task)]
        frames = [(frame, line) for frame, line in frames if not is_own_frame(frame)]
        stack = "".join(traceback.StackSummary.extract(frames).format()).rstrip()
        if stack:
            _log.warning("%s waits at (most recent call last):\n%s", self, stack)

    def __str__(self) -> str:
        noun = "message" if self.handler.handles_messages else "task"
        return f"{noun} {printable(self.claim.id)} ({self.claim.name})"

    def close(self) -> None:
        """Ends the run: no timer fires any more, and reports of a late thread are dropped."""
        self._stop_timer()
        if self.ctx is not None:
            run_control.close(self.ctx)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
