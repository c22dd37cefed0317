"""Tracks the state of one run of a task, and implements its timeout and cancellation.

Only the methods of `Execution` change a run's state:

- `stop` tells a running handler to stop. `finish_stop` ends the run once the handler has exited.
- `mark_ended` ends a run whose handler has finished by itself. An ended run cannot be stopped.
- `reopen` undoes `mark_ended` if more work follows, such as validating the result.
- `pause` treats a run as ended while it waits in the run cache. `resume` and `evict` undo that.

`stop` cancels the asyncio task in which the handler runs. If the handler keeps running, it is
cancelled again every `grace_s` seconds.

Each stop has a reason, such as "timeout", which decides the outcome; see `stop_reasons.py`. If a
run is stopped twice, it normally keeps the first reason. The reason "lost" always replaces an
earlier one, because a worker that has lost its claim has no outcome to report.

If a task is stopped permanently, its handler may run *clean-up steps* to undo its work. Further
cancellations are postponed for a limited time while these steps run. However, a task that is
stopped while it is suspended has no running handler. It gets an extra *clean-up run*, which replays
the handler and then raises CancelledError in it. See `replay/errors/cancellation.py`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.base.subprocesses import SubprocessOwner
from coordq.base.terminal import printable
from coordq.work.handlers import run_control
from coordq.work.replay.identity import running_task
from coordq.work.replay.inspection.asyncio_tasks import stack_of
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.tasks.control_exceptions import JournalMismatch
from coordq.work.tasks.stored_error import TimedOut, is_own_frame
from coordq.work.worker.child.running.outcomes import attempts_of
from coordq.work.worker.child.running.run_memory import RunClaims
from coordq.work.worker.child.running.stop_reasons import LOST, RELEASE_REASONS, SUSPENDED, TIMEOUT

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context
    from coordq.work.handlers.handler import Handler
    from coordq.work.replay.errors.cancellation import RunCancellation
    from coordq.work.tasks.control_exceptions import Suspended

STUCK_CANCELLATIONS: Final = 3
"""The number of cancellations after which a handler counts as stuck.

Two are not enough, because the second may only be interrupting a slow clean-up.
"""

_log: Final = logging.getLogger("coordq.worker")


@dataclass(slots=True, eq=False, repr=False)
class Execution:
    """One run of a task. The handler runs in the asyncio task that created this object."""

    claim: ClaimLike
    handler: Handler
    grace_s: float
    task: asyncio.Task[Any] = field(init=False)
    claims: RunClaims = field(init=False)
    """The value of `current_claims`.

    It is mutable, so that all of the handler's asyncio tasks see the new claim after a resume.
    """
    subprocesses: SubprocessOwner = field(init=False, default_factory=SubprocessOwner)
    is_paused: bool = False
    """Whether the run has begun to wait in the run cache, and has not resumed."""
    has_read_journal: bool = False
    """Whether an isolated process has reported that it replayed a held task's whole journal."""
    ctx: Context | None = None
    reason: str | None = None
    """Why the run was told to stop, or None. See `stop_reasons.py`."""
    phase: str = "exception"
    """The failure reason to store if the current phase of the run raises an exception.

    For example, it is "dependency" while the handler's dependencies are being set up.
    """
    ended: bool = False
    """Whether the handler has ended, after which the run cannot be stopped."""
    exclusive_steps: int = 0
    """How many running steps hold the only permit of a limit."""
    has_waited_for_memory: bool = False
    waits_for_redis_until: float = 0.0
    """Until when the run's timeouts were extended for Redis, in monotonic seconds."""
    _timer: asyncio.TimerHandle | None = None
    _cancellations: int = 0
    _queued_at: float | None = None
    """When the run began waiting for a free thread, in monotonic seconds, or None."""
    _uncounted_s: float = 0.0
    """Waiting time that does not count towards the timeout, such as for a thread or a limit."""
    _total_deadline: float = math.inf

    def __post_init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        self.claims = self.subprocesses.claims = RunClaims((self.claim,))

    @property
    def is_current(self) -> bool:
        """Whether the calling code is running in this run's asyncio task.

        This is False when the garbage collector closes the coroutine of an abandoned run.
        """
        return running_task() is self.task

    @property
    def ignores_cancellation(self) -> bool:
        """Whether the handler keeps catching CancelledError, as a bare `except` in a loop does."""
        # Never report a listener as stuck. Doing so would make the child process exit, without
        # using up any of the message's attempts. The message would then be redelivered, and could
        # bring down one child after another.
        return self._cancellations >= STUCK_CANCELLATIONS and not self.handler.handles_messages

    @property
    def timeout_ms(self) -> int:
        """The task's timeout, or else the handler's. 0 means no timeout."""
        return self.claim.spec.timeout_ms or self.handler.timeout_ms

    @property
    def suspension(self) -> Suspended | None:
        """The exception that has suspended the handler, or None if it is not suspended."""
        return None if self.ctx is None else run_control.stop_reason(self.ctx)

    def deadline(self) -> float | None:
        """Returns when the timeout or total timeout ends the run, in monotonic seconds, or None.

        The claim says how much of the total timeout is left, as measured by Redis. Clock
        differences between machines therefore do not affect the result.
        """
        claim = self.claim
        total_ms = claim.spec.total_timeout_ms
        timeout_ms = self.timeout_ms
        if not total_ms or not isinstance(claim, Claim):
            return clock.monotonic() + timeout_ms / 1000 if timeout_ms else None
        left_ms = total_ms if claim.total_left_ms is None else claim.total_left_ms
        if timeout_ms:
            left_ms = min(left_ms, timeout_ms)
        return clock.monotonic() + left_ms / 1000

    def update_late_context(self) -> None:
        """Brings a lazily created context up to date with the run.

        If the run has already been stopped, the context is notified. Otherwise the context's
        deadline is capped at the run's timeout.
        """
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
        left_ms = self.claim.total_left_ms if isinstance(self.claim, Claim) else None
        if self.claim.spec.total_timeout_ms and left_ms is not None:
            self._total_deadline = clock.monotonic() + left_ms / 1000
        self._timer = self.task.get_loop().call_later(timeout_ms / 1000, self._on_timeout, 0.0)

    def limit_replay(self, seconds: float) -> None:
        """Limits how long a stopped task's replay may take to reach its clean-up steps.

        After `seconds`, the run is stopped with the task's original stop reason.
        """
        self._timer = self.task.get_loop().call_later(seconds, self.stop, self.earlier_reason)

    def pause_timeout(self) -> None:
        """Pauses the timeout while the run waits for a free thread."""
        self._queued_at = clock.monotonic()

    def resume_timeout(self) -> None:
        """Resumes the timeout once the run has been given a thread. Called from that thread."""
        self.extend_timeout(self._current_wait_s())
        self._queued_at = None

    def extend_timeout(self, waited_s: float) -> None:
        """Extends the timeout by time that the run has spent waiting."""
        self._uncounted_s += waited_s
        if self.ctx is not None and self.ctx.deadline is not None:
            self.ctx.deadline = min(self.ctx.deadline + waited_s, self._total_deadline)

    def _current_wait_s(self) -> float:
        queued_at = self._queued_at  # Read the value once, because another thread may reset it.
        return 0.0 if queued_at is None else clock.monotonic() - queued_at

    def _on_timeout(self, added_s: float) -> None:
        """Stops the run when its timer fires, or restarts the timer if the timeout was extended.

        Two kinds of waiting extend the timeout:

        - The run waits for a resource, such as a free thread.
        - A replay waits for the handler to repeat a call from the journal. If the call never comes,
          the task should become a held task instead of timing out.

        Args:
            added_s: The waiting time by which the timer has already been extended.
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
        """Records that the handler has ended, so that later stop requests are ignored.

        A run that is already being stopped is not marked as ended.
        """
        self.ended = self.reason is None

    def make_final(self) -> None:
        """Records that the outcome is decided, whether or not the run was stopped."""
        self.ended = True

    def reopen(self) -> None:
        """Makes the run stoppable again, because more work follows the handler's return."""
        self.ended = False

    def pause(self) -> None:
        """Pauses the run while it waits in the run cache.

        A paused run has no claim and ignores `stop`. If its task is cancelled, Redis handles that
        as for any suspended task.
        """
        self.is_paused = True
        self.ended = True
        self._stop_timer()

    def resume(self, claim: Claim) -> None:
        """Resumes the run under a new claim. The timeout restarts, as it would for a replay."""
        assert self.ctx is not None
        self.claim = self.claims[0] = claim
        self.is_paused = False
        self.ended = False
        self._uncounted_s = 0.0
        self.ctx.deadline = self.deadline()
        if timeout_ms := self.timeout_ms:
            self.set_timeout(timeout_ms)

    def evict(self) -> None:
        """Gives a handler that was evicted from the run cache `grace_s` to exit, then stops it.

        The limit is needed because the task's next run waits for this handler to exit.
        """
        self.ended = False
        self._timer = self.task.get_loop().call_later(self.grace_s, self.stop, SUSPENDED)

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
            # Do not cancel the handler. The `Suspended` exception will end it anyway.
            return False
        is_first_stop = self.reason is None
        ends_clean_up = reason in RELEASE_REASONS and self.clean_up_left_s() > 0
        if is_first_stop or ends_clean_up or reason == LOST:
            self.reason = reason
        self._tell_handler(reason, is_first_stop=is_first_stop)
        # Cancel the asyncio task on the first stop, or to interrupt the handler's clean-up. For a
        # sync handler, never cancel it twice. After the first cancellation, the asyncio task waits
        # for the handler's thread to return, and a second cancellation would abort that wait.
        is_in_thread = not self.handler.is_async and self.handler.isolation == "none"
        if is_first_stop or (ends_clean_up and not (is_in_thread and self._cancellations)):
            self._cancel()
        return True

    def _tell_handler(self, reason: str, *, is_first_stop: bool) -> None:
        # Decide whether clean-up steps may run before setting `ctx.cancelled`, because a sync
        # handler's thread can react to that flag immediately.
        if cancellation := self.cancellation:
            if reason in RELEASE_REASONS:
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
        """The state of the handler's clean-up after a stop.

        None if the run has no context, or cannot have steps.
        """
        return None if self.ctx is None else run_control.cancellation(self.ctx)

    @property
    def earlier_reason(self) -> str:
        """In a clean-up run, the reason why the task was stopped. In any other run, ""."""
        return self.claim.stop_reason if isinstance(self.claim, Claim) else ""

    @property
    def is_held(self) -> bool:
        """Whether the run is of a task that is held. See `Claim.is_held`."""
        return isinstance(self.claim, Claim) and self.claim.is_held

    @property
    def is_trying_held_task(self) -> bool:
        """Whether this run is replaying a held task, and has not reached the end of its journal."""
        if self.has_read_journal:
            return False
        return self.is_held and (self.ctx is None or run_control.has_unread(self.ctx))

    @property
    def must_stop(self) -> bool:
        """Whether this run was stopped, or only replays an already stopped task to clean up."""
        return self.reason is not None or bool(self.earlier_reason)

    @property
    def must_end_subprocesses(self) -> bool:
        """Whether the run started subprocesses, and was then stopped or timed out.

        A suspension does not count.
        """
        is_interrupted = self.reason not in {None, SUSPENDED} or self.subprocesses.has_timed_out
        return self.subprocesses.has_started_any and is_interrupted

    @property
    def returned_before_stop(self) -> bool:
        """Whether a stopped task keeps its result, because its handler returned during the replay.

        A task that is stopped while suspended is replayed so that it can clean up. If its last wait
        had already completed, the handler may return without ever seeing the cancellation.
        """
        if self.reason is not None or self.suspension is not None:
            return False
        # Discard a result that needs validation. The validator would run as a child task, and a
        # stopped task cannot spawn children.
        if self.handler.validate_by:
            return False
        return self.cancellation is not None and self.cancellation.may_keep_result

    @property
    def is_newly_stopped(self) -> bool:
        """Whether the task was first stopped during this run, for a reason other than "timeout"."""
        return self.reason not in {None, TIMEOUT} and not self.earlier_reason

    @property
    def retries_clean_up(self) -> bool:
        """Whether a clean-up step has failed, and the task has to wait for its next attempt."""
        may_continue = self.reason not in RELEASE_REASONS and self.clean_up_left_s() > 0
        return may_continue and self.suspension is not None

    @property
    def cannot_replay_for_clean_up(self) -> bool:
        """Whether a stopped task cannot clean up, because the code does not match its journal."""
        is_mismatch = isinstance(self.suspension, JournalMismatch)
        return is_mismatch and bool(self.earlier_reason) and self.reason not in RELEASE_REASONS

    @property
    def may_clean_up(self) -> bool:
        """Whether the handler has to stop, and may still run clean-up steps."""
        return self.cancellation is not None and self.cancellation.is_open

    def clean_up_left_s(self) -> float:
        """Returns the seconds left for clean-up steps, or 0 if no clean-up has begun."""
        return self.cancellation.seconds_left() if self.cancellation else 0.0

    async def wait_for_clean_up(self) -> None:
        """Waits for a stopped handler's asyncio tasks that are still running clean-up steps."""
        if self.cancellation is not None:
            await self.cancellation.wait_for_branches()

    def _cancel(self) -> None:
        if self.ended:
            return
        # Postpone the cancellation until the time for clean-up steps is up.
        if left_s := self.clean_up_left_s():
            self._cancel_after(left_s)
            return
        if self._cancellations:
            _log.warning("task %s (%s) does not stop", self.claim.id, self.claim.name)
        self._cancellations += 1
        self.task.cancel()
        self._cancel_after(self.grace_s)

    def _cancel_after(self, delay_s: float) -> None:
        self._stop_timer()
        self._timer = self.task.get_loop().call_later(delay_s, self._cancel)

    @contextmanager
    def no_repeated_cancellation(self) -> Iterator[None]:
        """Pauses the repeated cancellation of a stopped run during the `with` block.

        A stopped run is normally cancelled again every `grace_s` seconds. Use this while the run
        waits for its thread or process, so that the wait is not interrupted.
        """
        was_stopped = self.reason is not None
        if was_stopped:
            self._stop_timer()
        yield
        if was_stopped:
            self._cancel_after(self.grace_s)

    async def finish_stop(self, error: asyncio.CancelledError | None) -> None:
        """Waits for the clean-up of a handler that has ended, and sets the final `reason`.

        Args:
            error: The handler's CancelledError. It is re-raised if code other than `stop` has
                cancelled the asyncio task.
        """
        self.undo_cancellation(error)
        await self.wait_for_clean_up()
        self.reason = self.reason or self.earlier_reason or None

    def undo_cancellation(self, error: asyncio.CancelledError | None) -> None:
        """Undoes the cancellations made by `stop`.

        Raises `error` if any other cancellation remains.
        """
        self.ended = True
        self._stop_timer()
        # Withdraw the cancellation requests that the worker made. asyncio counts these requests, so
        # any that remain afterwards came from other code.
        for _ in range(self._cancellations):
            self.task.uncancel()
        self._cancellations = 0
        if error is not None and self.task.cancelling():
            raise error

    def log_stack(self) -> None:
        """Logs the stack of the handler's asyncio task, which a thread dump would not show."""
        frames = [(frame, frame.f_lineno) for _, frame in stack_of(self.task)]
        frames = [(frame, line) for frame, line in frames if not is_own_frame(frame)]
        stack = "".join(traceback.StackSummary.extract(frames).format()).rstrip()
        if stack:
            _log.warning("%s waits at (most recent call last):\n%s", self, stack)

    def __str__(self) -> str:
        noun = "message" if self.handler.handles_messages else "task"
        return f"{noun} {printable(self.claim.id)} ({self.claim.name})"

    def close(self) -> None:
        """Ends the run: cancels its timer, and ignores reports from threads that outlive it."""
        self._stop_timer()
        if self.ctx is not None:
            run_control.close(self.ctx)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
