"""Pure functions that decide which outcome is reported to Redis for a run.

- If the handler returns, the task succeeds. If the result is not JSON or is too large, the task
  becomes a dead letter instead.
- If the handler raises, the task is retried after its backoff. It becomes a dead letter if it has
  no attempts left, or if it does not retry on this exception.
- A timeout, or a crash of the task's isolated process, is treated like an exception.
- The exceptions Retry, Reject, Snooze and RateLimited each request their own outcome.
- If the handler has to wait, the task is suspended. This frees its slot and uses no attempt.
- If the code does not match the journal, the task is held. This uses no attempt either.
- If the total timeout has passed, the task becomes a dead letter.
- If the task was cancelled, it ends as cancelled.
- If the worker shuts down, the task returns to its queue and its attempt is refunded.
- If the worker has lost the claim, there is no outcome.

A stored error has a type, a message, a traceback and a `reason`. Programs can rely on the part of
the reason before the first colon. Its values are exception, timeout, dependency, rejected, crashed,
invalid-arguments, input-not-found, result-not-json, result-too-large, result-count, cancelled,
deadline and step-failed. It can also be the code of any other coordq error that a retry cannot fix.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from coordq.base.json_fields import read_json
from coordq.errors import CoordqError, PayloadTooLarge, Refused
from coordq.work.handlers.middleware import AttemptError
from coordq.work.limits.model import encode_limit_name
from coordq.work.process.main_process import UNKNOWN_EXIT
from coordq.work.replay.errors.final_errors import causes, is_final, unrepairable_cause
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.control_exceptions import (
    ControlException,
    HandedOver,
    JournalMismatch,
    Parked,
    RateLimited,
    Reject,
    Retry,
    Snooze,
    StepRetry,
    Suspended,
)
from coordq.work.tasks.options.spec import MAX_ATTEMPTS
from coordq.work.tasks.stored_error import (
    ORIGIN,
    Cancelled,
    TotalTimeoutExceeded,
    error_body,
    own_frames,
    reported_error,
    stored_message,
)
from coordq.work.tasks.stored_waits import dump_wait
from coordq.work.values.blob_reference import VALUE_MAX

if TYPE_CHECKING:
    from coordq.work.handlers.handler import Handler
    from coordq.work.tasks.calls.claim import ClaimLike

Chance = Callable[[], float]
"""Returns a random number from 0 to 1, for the jitter of a backoff."""
REASON_MAX: Final = 500
SHUTTING_DOWN: Final = "its worker process was shutting down"
HELD_RETRY_MS: Final = 1000
"""The first retry delay of a task that is held after an error outside its steps.

Redis doubles the delay each time.
"""


class Crashed(Exception):
    """The process of an isolated task ended without an outcome."""

    def __init__(self, code: int) -> None:
        """`code` is the process's exit code, or -N if signal N killed the process."""
        self.reason = f"crashed: exit code {code}" if code >= 0 else f"crashed: signal {-code}"
        end = f"exited with code {code}" if code >= 0 else f"was killed by signal {-code}"
        if code == UNKNOWN_EXIT:
            self.reason = "crashed"
            end = "ended"
        super().__init__(f"its process {end} without an outcome")


class BatchResultCountMismatch(Exception):
    """The result of a batch does not have one entry for each task."""


def attempts_of(claim: ClaimLike, handler: Handler) -> int:
    """Returns the task's `max_attempts`, falling back on the handler's and then the default."""
    return claim.spec.max_attempts or handler.options.max_attempts or MAX_ATTEMPTS


def snoozed(claim: ClaimLike, seconds: float, *, because: str) -> TaskOutcome:
    """Returns an outcome that postpones the task without using up an attempt.

    `because` is the reason, which users see in `coordq why`.
    """
    reason = because[:REASON_MAX].encode(errors="replace")
    return TaskOutcome("snooze", claim.id, claim.fence, reason, _ms(seconds))


def suspended(claim: ClaimLike, wait: Suspended) -> TaskOutcome:
    """Returns an outcome that frees the task's slot until its wait ends or times out."""
    text = dump_wait(wait, claim.id, claim.journal)
    # A `timeout_ms` of 0 means that the wait has no timeout.
    return TaskOutcome("suspend", claim.id, claim.fence, text, wait.timeout_ms)


def held(claim: ClaimLike, mismatch: JournalMismatch) -> TaskOutcome:
    """Returns an outcome that holds the task until a worker's code matches its journal."""
    # The description may quote the handler's error, so it is sanitized like any error message.
    problem = stored_message(str(mismatch.facts["problem"]))
    body = error_body(mismatch.error, "journal-mismatch", **mismatch.facts | {"problem": problem})
    delay_ms = HELD_RETRY_MS if mismatch.may_pass else 0
    return TaskOutcome("hold", claim.id, claim.fence, body, delay_ms)


def still_held(claim: ClaimLike, *, may_pass: bool = False) -> TaskOutcome:
    """Returns an outcome that keeps a task held, because this worker could not replay it either.

    The task's stored error stays unchanged.

    Args:
        may_pass: Whether the cause may be temporary. If so, the task is tried again after a delay.
    """
    return TaskOutcome("hold", claim.id, claim.fence, delay_ms=HELD_RETRY_MS if may_pass else 0)


def of_step_retry(claim: ClaimLike, retry: StepRetry) -> TaskOutcome:
    """Returns an outcome that retries a step, without using up one of the task's attempts."""
    if retry.has_paused_limit:
        return snoozed(claim, retry.delay_s, because=f"its step {retry.key!r} raised RateLimited")
    if isinstance(retry.error, Snooze | RateLimited):
        return _postponed(claim, retry.error, raised_by=f"its step {retry.key!r}")
    body = error_body(retry.error, "exception", **retry.facts, max_attempts=retry.max_attempts)
    return TaskOutcome("retry", claim.id, claim.fence, body, _ms(retry.delay_s), is_of_step=True)


def of_wait(claim: ClaimLike, wait: Suspended) -> TaskOutcome:
    """Returns the outcome of a run that suspended for a wait, a step retry or a step's limit."""
    if isinstance(wait, HandedOver):
        return interrupted(
            claim, because=f"{SHUTTING_DOWN}, and has handed it over between two steps"
        )
    if isinstance(wait, Parked):
        reason = f"its step {wait.key!r} had to wait for limit {wait.name!r}".encode()
        return TaskOutcome("park", claim.id, claim.fence, reason, _ms(wait.delay_s))
    return of_step_retry(claim, wait) if isinstance(wait, StepRetry) else suspended(claim, wait)


def released(claim: ClaimLike, *, because: str = SHUTTING_DOWN) -> TaskOutcome:
    """Returns an outcome that puts the task first in its queue, and refunds its attempt."""
    return TaskOutcome("release", claim.id, claim.fence, because.encode())


def interrupted(claim: ClaimLike, *, because: str = SHUTTING_DOWN) -> TaskOutcome:
    """Returns an outcome that releases a started task. Its events show the interruption."""
    return TaskOutcome("release", claim.id, claim.fence, because.encode(), is_interrupted=True)


def cancelled(claim: ClaimLike, why: str) -> TaskOutcome:
    """Returns the outcome of a cancelled task."""
    return TaskOutcome("cancelled", claim.id, claim.fence, error_body(Cancelled(why), "cancelled"))


def failed(claim: ClaimLike, error: BaseException, reason: str) -> TaskOutcome:
    """Returns an outcome that makes the task a dead letter."""
    # An error may name the step from which to retry the task. Search the chain of causes too,
    # because the handler may have wrapped that error in its own.
    facts = {}
    for cause in causes(error, only_wrapped=True):
        if step := vars(cause).get(ORIGIN, {}).get("retry_from"):
            facts["retry_from"] = step
    return TaskOutcome("failed", claim.id, claim.fence, error_body(error, reason, **facts))


def of_error(
    claim: ClaimLike,
    handler: Handler,
    error: BaseException,
    *,
    reason: str = "exception",
    chance: Chance = random.random,
) -> TaskOutcome:
    """Returns the outcome of a run that raised an exception."""
    raised = error
    error = _deciding_error(raised)
    if isinstance(error, Reject):
        return failed(claim, error, f"rejected: {error.reason}" if error.reason else "rejected")
    final_reason = _final_reason(error) or _final_reason(raised)
    if final_reason:
        return failed(claim, error, final_reason)
    if isinstance(error, Snooze | RateLimited):
        return _postponed(claim, error)
    if isinstance(error, Retry):
        reason = f"exception: {error.reason}" if error.reason else "exception"
    is_permanent = not isinstance(error, ControlException) and not handler.may_retry(error)
    if is_permanent or claim.attempt >= attempts_of(claim, handler):
        return failed(claim, error, reason)
    after = error.after if isinstance(error, Retry) else None
    if after is None:
        after = (claim.spec.backoff or handler.backoff).delay(claim.attempt, chance)
    return TaskOutcome("retry", claim.id, claim.fence, error_body(error, reason), _ms(after))


def _postponed(
    claim: ClaimLike, error: Snooze | RateLimited, raised_by: str = "its handler"
) -> TaskOutcome:
    """Returns an outcome that postpones the task. `RateLimited` also pauses a limit."""
    if isinstance(error, Snooze):
        return snoozed(claim, error.seconds, because=f"{raised_by} raised Snooze")
    limit = encode_limit_name(error.key) if error.key else next(iter(claim.spec.limits), "")
    if not limit:
        return snoozed(claim, error.seconds, because=f"{raised_by} raised RateLimited")
    return TaskOutcome("rate-limited", claim.id, claim.fence, limit.encode(), _ms(error.seconds))


def _deciding_error(error: BaseException) -> BaseException:
    """Returns the exception that decides the outcome, looking inside exception groups.

    For a group, returns its first non-retryable error, or else its first `ControlException` (such
    as `Retry`), or else the group itself.
    """
    if not isinstance(error, BaseExceptionGroup):
        return error
    group = error.subgroup(
        lambda inner: not isinstance(inner, BaseExceptionGroup) and bool(_final_reason(inner))
    )
    if group is None:
        group = error.subgroup(ControlException)
    if group is None:
        return error
    return _deciding_error(group.exceptions[0])


def _final_reason(error: BaseException) -> str:
    """Returns the failure reason of a non-retryable error, or "" for a retryable error."""
    if isinstance(error, BatchResultCountMismatch):
        return "result-count"
    if isinstance(error, TotalTimeoutExceeded):
        return "deadline"
    if not is_final(error):
        return ""
    if isinstance(error, CoordqError):
        return error.code
    if wrapped := unrepairable_cause(error):
        return wrapped.code
    is_from_step = any("step" in vars(cause).get(ORIGIN, ()) for cause in causes(error))
    return "step-failed" if is_from_step else "exception"


def result_too_large(handler: Handler, size: int, max_bytes: int) -> PayloadTooLarge:
    """Returns the error for a result of `size` bytes where `max_bytes` are allowed."""
    advice = "Set COORDQ_BLOB_URL to a folder or an S3 bucket for larger results"
    if handler.handles_messages or max_bytes == VALUE_MAX:
        advice = "Store the data elsewhere and return where it is"
    return PayloadTooLarge(
        f"task {handler.name!r} returned {size:,} bytes of JSON; "
        f"{max_bytes:,} are allowed. {advice}.",
        code="result-too-large",
        size=size,
    )


def cleaned_up(claim: ClaimLike) -> Refused:
    """Returns the error for retrying a task whose clean-up steps have undone its work."""
    return Refused(
        f"Task {claim.id} cannot continue, because it was stopped and has run its clean-up steps. "
        f"Use `coordq retry {claim.id} --from STEP` with the first step that they have undone, or "
        "enqueue it again.",
        code="cleaned-up",
        id=claim.id,
    )


def _ms(seconds: float) -> int:
    return max(0, round(seconds * 1000))


def attempt_error(outcome: TaskOutcome, error: BaseException) -> AttemptError:
    """Returns the error stored in a failed attempt's outcome, paired with its `exc_info`."""
    error = reported_error(error)
    frames = own_frames(error.__traceback__) if error.__traceback__ else None
    return AttemptError(read_json(outcome.body), (type(error), error, frames))
