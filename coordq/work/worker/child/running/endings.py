"""Decides the outcome of a run whose handler has returned, raised, waited or was stopped.

`outcomes.py` builds the outcomes themselves.

A handler cannot turn a stop into a success. Once a run was told to stop, the stop reason decides
the outcome, even if an async handler swallows the CancelledError and returns: its work may be half
done, and other tasks may already rely on the stop. A sync handler cannot be interrupted:
`ctx.cancelled` becomes true, and the outcome is reported when its thread has returned
(`run_threads.py`).
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from coordq.base import subprocesses
from coordq.base.durations import format_duration
from coordq.base.terminal import printable
from coordq.work.handlers import run_control
from coordq.work.process import logs
from coordq.work.process.logs import TASK_LOGGER, claim_fields
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.control_exceptions import JournalMismatch, Retry, StepRetry, WaitRefused
from coordq.work.tasks.stored_error import TimedOut, TotalTimeoutExceeded
from coordq.work.values.payload import PAYLOAD_MAX
from coordq.work.worker.child.running import outcomes, stop_reasons
from coordq.work.worker.child.running.execution import Execution
from coordq.work.worker.child.running.middleware_chain import MiddlewareChain
from coordq.work.worker.child.running.outcomes import Chance

if TYPE_CHECKING:
    from coordq.work.handlers.middleware import AttemptError
    from coordq.work.worker.child.running.executor import Executor

CLEAN_UP_SNOOZE_S: Final = 5.0
"""The pause before a cancelled task is replayed again, if its replay has failed."""

_FIRST_STEP_RETRY: Final = (
    " (an `except` in the handler gets this error only after the last attempt; for a fallback, use"
    " ctx.step.options(max_attempts=1))"
)

_log: Final = logging.getLogger("coordq.worker")


class RunEndings:
    """Turns the ends of an executor's runs into outcomes, and reports their failures."""

    def __init__(
        self, executor: Executor, middleware: MiddlewareChain, result_max: int, chance: Chance
    ) -> None:
        self._executor = executor
        self._middleware = middleware
        self._result_max = result_max
        self._chance = chance

    async def returned(self, run: Execution, value: Any) -> TaskOutcome | None:
        """Returns the outcome of a handler that has returned."""
        if run.reason is None and run.claim.journal is not None:
            await run_control.check_replay(self._executor.context(run))
        if run.must_stop and not run.returned_before_stop:
            return await self.stopped(run)
        if run.suspension is not None:
            return await self._suspended(run, None)
        if run.ctx is not None:
            await run_control.on_return(run.ctx)
            if arguments := await run_control.next_arguments(run.ctx):
                return TaskOutcome("continue", run.claim.id, run.claim.fence, arguments)
        return self.succeeded(run, value)

    def succeeded(self, run: Execution, value: Any) -> TaskOutcome:
        """Returns the outcome that stores a result."""
        body = run.handler.dump_result(value)
        if value is None and run.ctx is not None:
            # A repeat of a question is answered with the result of the listener's task.
            body = run_control.sent_answer(run.ctx) or body
        max_bytes = PAYLOAD_MAX if run.handler.handles_messages else self._result_max
        if len(body) > max_bytes:
            raise outcomes.result_too_large(run.handler, len(body), max_bytes)
        return TaskOutcome("succeeded", run.claim.id, run.claim.fence, body)

    async def raised(self, run: Execution, error: BaseException) -> TaskOutcome | None:
        """Returns the outcome of a handler that has raised an exception."""
        is_before_stop = run.earlier_reason and run.reason is None and run.suspension is None
        if is_before_stop and self._has_failed_in_replay(run, error):
            return self._postpone_clean_up(run, error)
        if run.must_stop:
            if isinstance(error, Exception) and run.clean_up_left_s():
                _log.error("%s: its clean-up has failed", run, exc_info=error)
            return await self.stopped(run)
        if run.suspension is not None:
            return await self._suspended(run, error)
        run.mark_ended()
        run.subprocesses.has_timed_out = subprocesses.is_own_timeout(error)
        reason = error.reason if isinstance(error, outcomes.Crashed) else run.phase
        outcome = self._error_outcome(run, error, reason)
        has_failed = outcome.kind in ("retry", "failed")
        if has_failed and run.is_held and self._has_failed_in_replay(run, error):
            # The code is not yet known to match the journal. Every worker tries to replay a held
            # task, and a broken worker must not use up the task's attempts.
            fields = claim_fields(run.claim)
            _log.warning("%s stays held: its replay has failed", run, exc_info=error, extra=fields)
            return outcomes.still_held(run.claim, may_pass=True)
        return await self.report_failure(run, outcome, error)

    def _postpone_clean_up(self, run: Execution, error: BaseException) -> TaskOutcome:
        """Postpones a stopped task whose replay failed before it could clean up.

        Redis limits the total delay.
        """
        run.mark_ended()
        fields = claim_fields(run.claim)
        _log.warning("%s cleans up later: its replay has failed", run, exc_info=error, extra=fields)
        if run.is_held:
            return outcomes.still_held(run.claim, may_pass=True)
        return outcomes.snoozed(run.claim, CLEAN_UP_SNOOZE_S, because="its replay has failed")

    def _has_failed_in_replay(self, run: Execution, error: BaseException) -> bool:
        # Do not count a crash of the isolated process as a replay failure, because there is no way
        # to tell how far the replay got.
        if isinstance(error, outcomes.Crashed):
            return False
        return run_control.has_failed_in_replay(self._executor.context(run), error)

    async def stopped(
        self, run: Execution, error: asyncio.CancelledError | None = None
    ) -> TaskOutcome | None:
        """Returns the outcome of a stopped run, even if its handler ignored the stop."""
        await run.finish_stop(error)
        if run.retries_clean_up or run.cannot_replay_for_clean_up:
            return await self._suspended(run, run.suspension)
        return await self._outcome_of_stop(run, error)

    async def _outcome_of_stop(  # noqa: PLR0911 - one case for each reason
        self, run: Execution, error: asyncio.CancelledError | None
    ) -> TaskOutcome | None:
        cause: Exception | None = None
        match run.reason:
            case stop_reasons.LOST:
                return None
            # A shutdown or data loss in Redis is not the task's fault, so neither uses up an
            # attempt.
            case stop_reasons.SHUTDOWN:
                return outcomes.interrupted(run.claim, because=self._executor.shutdown_cause)
            case stop_reasons.WRITES_LOST:
                return outcomes.interrupted(run.claim, because="Redis had lost writes of its run")
            case None | stop_reasons.SUSPENDED if run.suspension is not None:
                return await self._suspended(run, error or run.suspension)
            case None:
                cause = RuntimeError("the handler raised CancelledError without being cancelled")
                outcome = self._error_outcome(run, cause, "exception")
            case stop_reasons.TIMEOUT if run.is_trying_held_task:
                fields = claim_fields(run.claim)
                _log.warning("%s stays held: its replay has timed out", run, extra=fields)
                return outcomes.still_held(run.claim, may_pass=True)
            case stop_reasons.TIMEOUT:
                timeout = format_duration(run.timeout_ms)
                cause = TimedOut(f"it ran longer than its timeout of {timeout}")
                outcome = self._error_outcome(run, cause, "timeout")
            case stop_reasons.DEADLINE:
                cause = TotalTimeoutExceeded("its total timeout passed while it ran")
                outcome = outcomes.failed(run.claim, cause, "deadline")
            case reason:
                why = "cancelled while it ran" if reason == stop_reasons.CANCELLED else reason
                if run.cancellation is not None and run.cancellation.is_overdue:
                    why += "; it has not cleaned up in time"
                outcome = outcomes.cancelled(run.claim, why)
        if run.must_stop and run.reason not in {stop_reasons.TIMEOUT, stop_reasons.SUSPENDED}:
            outcome.has_clean_up = await self._has_clean_up_left(run)
        if run.is_newly_stopped and outcome.has_clean_up:
            # Do not report a failure yet. That happens after the task's clean-up run.
            return outcome
        return await self.report_failure(run, outcome, cause)

    async def _has_clean_up_left(self, run: Execution) -> bool | None:
        """Returns whether a stopped run may have unfinished clean-up steps.

        Returns None if the run cannot have steps.
        """
        backend = self._executor.backend
        if backend is None or not isinstance(run.claim, Claim):
            return None
        cancellation = run.cancellation
        if cancellation is None:  # The run was stopped before its context was created.
            return await backend.has_steps(run.claim) if run.claim.has_journal else None
        if cancellation.is_overdue:
            # The time allowed for clean-up steps has run out. There are two cases:
            # - This is the run that was interrupted. Return False, so that the task does not get
            #   more time through a separate clean-up run.
            # - This is already a clean-up run. Return True, so that the stored error reports the
            #   clean-up as incomplete.
            return not run.is_newly_stopped
        if cancellation.has_steps_left():
            return True
        is_in_thread = not run.handler.is_async and bool(
            self._executor.threads.calls.get(run.claim.key)
        )
        # Determine whether the handler has run its `except` and `finally` blocks. Assume not if it
        # was abandoned, is still running in a thread, or ran in an isolated process that may have
        # been killed. An unfinished replay may not even have reached the `try`.
        has_unwound = (
            run.is_current
            and not is_in_thread
            and run.handler.isolation == "none"
            and not cancellation.is_replaying()
        )
        return not has_unwound and await backend.has_steps(run.claim)

    async def _suspended(self, run: Execution, error: BaseException | None) -> TaskOutcome:
        """Returns the outcome of a suspended run, even if the handler caught `Suspended`.

        Args:
            error: What the handler raised, or None if it returned.
        """
        wait = run.suspension
        assert wait is not None
        assert run.ctx is not None
        run.mark_ended()
        if isinstance(wait, JournalMismatch):
            # Log a warning only when the task first becomes held. Every worker later tries to
            # replay a held task, so log those mismatches as INFO to avoid repeating the warning.
            level = logging.INFO if run.is_held else logging.WARNING
            message = printable(str(wait.error))
            _log.log(level, "%s is held: %s", run, message, extra=claim_fields(run.claim))
            return outcomes.held(run.claim, wait)
        if isinstance(wait, WaitRefused):
            outcome = self._error_outcome(run, wait.error, "exception")
            return await self.report_failure(run, outcome, wait.error)
        # Detect whether the handler caught `Suspended` instead of letting it propagate. The signs:
        # - The handler returned, so `error` is None.
        # - The handler raised an `Exception`. `Suspended` is only a `BaseException`.
        # - `MiddlewareChain` noticed, and raised `Suspended` again with a `__cause__`.
        was_caught = error is None or isinstance(error, Exception) or error.__cause__ is not None
        if run.is_paused and run_control.note_given_up_wait(run.ctx):
            _log.warning("%s is replayed: it cancelled a wait. Use the wait's timeout= option", run)
        elif was_caught:
            _log.warning(
                "%s: it caught the exception that suspends it, so its result is ignored", run
            )
        outcome = outcomes.of_wait(run.claim, wait)
        if isinstance(wait, StepRetry):
            was_reported = run.is_paused
            return outcome if was_reported else await self.report_failure(run, outcome, wait.error)
        if run.handler.hooks.has_run_hooks:
            await self._middleware.notify(run.handler.hooks, "on_suspend", run.ctx, wait=wait)
        return outcome

    def _error_outcome(self, run: Execution, error: BaseException, reason: str) -> TaskOutcome:
        return outcomes.of_error(run.claim, run.handler, error, reason=reason, chance=self._chance)

    async def report_failure(
        self, run: Execution, outcome: TaskOutcome, cause: BaseException | None
    ) -> TaskOutcome:
        """Logs a failure, and calls the hooks for an outcome that is about to be reported."""
        if cause is None or outcome.kind not in ("retry", "failed"):
            return outcome
        error = outcomes.attempt_error(outcome, cause)
        _log_failure(run, outcome, error)
        if self._executor.on_failure is not None:
            self._executor.on_failure(run.claim, outcome, cause)
        hooks = run.handler.hooks
        if not hooks.has_run_hooks:
            return outcome
        run.make_final()
        ctx = self._executor.context(run)
        will_retry = outcome.kind == "retry"
        await self._middleware.notify(hooks, "on_error", ctx, error=error, will_retry=will_retry)
        if will_retry:
            delay = outcome.delay_ms / 1000
            await self._middleware.notify(hooks, "on_retry", ctx, error=error, delay=delay)
        return outcome


def _log_failure(run: Execution, outcome: TaskOutcome, error: AttemptError) -> None:
    """Logs a failed attempt: as an error if it was the last one, else as a warning."""
    claim = run.claim
    _, cause, frames = error.exc_info
    level = logging.ERROR
    consequence = "no retry"
    if outcome.kind == "retry":
        level = logging.INFO if isinstance(cause, Retry) else logging.WARNING
        consequence = f"retry in {format_duration(outcome.delay_ms)}"
    attempt = f"on attempt {claim.attempt} of {outcomes.attempts_of(claim, run.handler)}"
    hint = ""
    if "step" in error:
        attempt = f"in step {error['step']!r} on attempt {error['attempt']}"
    if outcome.is_of_step:
        attempt += f" of {error['max_attempts']}"
        hint = _FIRST_STEP_RETRY if error["attempt"] == 1 else ""
    # Create the logger here instead of at import. The application may call `dictConfig` at startup,
    # which disables all loggers that exist by then.
    logger = logging.getLogger(TASK_LOGGER)
    logger.addFilter(logs.add_trace_fields)
    logger.addFilter(logs.mask_record)
    # A used-up budget is no fault in the code, and its message says what to do.
    has_traceback = frames and level > logging.INFO and error["reason"] != "budget-exceeded"
    logger.log(
        level,
        "%s failed %s, %s: %s%s",
        str(run),
        attempt,
        consequence,
        printable(f"{error['type']}: {error['message']}"),
        hint,
        exc_info=error.exc_info if has_traceback else None,
        extra={**claim_fields(claim), "queue": claim.queue, "reason": error["reason"]},
    )
