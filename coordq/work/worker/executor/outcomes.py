"""Decides which outcome is reported for a run. Pure functions, without a clock or waiting.

    returned            succeeded; a dead letter if the result is not JSON or too large
    raised              retry after the backoff, or a dead letter if that was the last attempt or
                        the task does not retry on this exception
    control exception   as it says
    suspended           suspended until what it waits for has come: no slot, no attempt
    timeout, crash      as raised: both cost an attempt
    deadline            a dead letter: the total timeout has passed
    cancelled           cancelled
    shutdown            released, with its attempt refunded
    lost                nothing: another worker has the claim, and reports

A stored error has a type, a message, a traceback and a `reason`. The part of a reason before the
first colon is stable and meant for programs: exception, timeout, dependency, rejected, crashed,
invalid-arguments, input-not-found, result-not-json, result-too-large, result-count, cancelled,
deadline, and the code of any other error of coordq that a retry cannot repair.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from coordq.base.content_hash import digest
from coordq.base.json_fields import read_json
from coordq.errors import CoordqError, InvalidArguments, InvalidInput, PayloadTooLarge, is_error
from coordq.work.handlers.middleware import AttemptError
from coordq.work.handlers.wait_state import REPLAYED
from coordq.work.limits.model import encode_limit_name
from coordq.work.tasks.blobs.model import VALUE_MAX
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.control_exceptions import (
    ControlException,
    RateLimited,
    Reject,
    Retry,
    Snooze,
    Suspended,
)
from coordq.work.tasks.spec import MAX_ATTEMPTS
from coordq.work.tasks.stored_error import Cancelled, TotalTimeoutExceeded, error_body, own_frames

if TYPE_CHECKING:
    from coordq.work.handlers.handler import Handler
    from coordq.work.tasks.calls.claim import Claim

Chance = Callable[[], float]
REASON_MAX: Final = 500
FINAL_CODES: Final = (
    "ambiguous-key",
    "blob-lost",
    "blocking-wait",
    "budget-exceeded",
    "hop-limit-exceeded",
    "inside-step",
    "no-blob-store",
    "no-durable-context",
    "not-awaited",
    "question-cycle",
    "result-not-json",
    "spawn-key-reused",
)


class Crashed(Exception):
    """The process of an isolated task ended without an outcome."""

    def __init__(self, code: int) -> None:
        """code: the exit code, or the number of the signal, negative."""
        self.reason = f"crashed: exit code {code}" if code >= 0 else f"crashed: signal {-code}"
        end = f"exited with code {code}" if code >= 0 else f"was killed by signal {-code}"
        super().__init__(f"its process {end} without an outcome")


class BatchResultCountMismatch(Exception):
    """The result of a batch does not have one entry for each task."""


def attempts_of(claim: Claim, handler: Handler) -> int:
    """How often the task may be tried: its own number, else that of its definition."""
    return claim.spec.max_attempts or handler.options.max_attempts or MAX_ATTEMPTS


def snoozed(claim: Claim, seconds: float, *, because: str) -> TaskOutcome:
    """The task comes back later, without costing an attempt. `coordq why` shows the reason."""
    reason = because[:REASON_MAX].encode(errors="replace")
    return TaskOutcome("snooze", claim.id, claim.fence, reason, _ms(seconds))


def suspended(claim: Claim, wait: Suspended) -> TaskOutcome:
    """The task gives up its slot until what it waits for has come, or its time is over."""
    body = {
        "kind": wait.kind,
        "key": wait.key,
        "ids": wait.ids,
        "name": wait.name,
        "id": wait.id,
        "occurrence": wait.occurrence,
    }
    if wait.kind == "approval":
        body |= {"request": digest(claim.id, wait.id), "proposal": wait.proposal}
    text = json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()
    limit_ms = 0 if wait.timeout_s is None else max(1, _ms(wait.timeout_s))
    return TaskOutcome("suspend", claim.id, claim.fence, text, limit_ms)


def released(claim: Claim, *, because: str = "its worker process was shutting down") -> TaskOutcome:
    """The task goes back to the head of its queue, without costing an attempt."""
    return TaskOutcome("release", claim.id, claim.fence, because.encode())


def cancelled(claim: Claim, why: str) -> TaskOutcome:
    """The task ends because somebody cancelled it."""
    return TaskOutcome("cancelled", claim.id, claim.fence, error_body(Cancelled(why), "cancelled"))


def failed(claim: Claim, error: BaseException, reason: str) -> TaskOutcome:
    """The task becomes a dead letter."""
    return TaskOutcome("failed", claim.id, claim.fence, error_body(error, reason))


def of_error(
    claim: Claim,
    handler: Handler,
    error: BaseException,
    *,
    reason: str = "exception",
    chance: Chance = random.random,
) -> TaskOutcome:
    """The outcome of a run that raised an exception."""
    error = _decisive(error)
    if isinstance(error, Snooze | RateLimited):
        return _postponed(claim, error)
    if isinstance(error, Reject):
        return failed(claim, error, f"rejected: {error.reason}" if error.reason else "rejected")
    final = _final_reason(error)
    if final:
        return failed(claim, error, final)
    if isinstance(error, Retry):
        reason = f"exception: {error.reason}" if error.reason else "exception"
    permanent = not isinstance(error, ControlException) and not handler.may_retry(error)
    if permanent or claim.attempt >= attempts_of(claim, handler):
        return failed(claim, error, reason)
    after = error.after if isinstance(error, Retry) else None
    if after is None:
        after = (claim.spec.backoff or handler.backoff).delay(claim.attempt, chance)
    return TaskOutcome("retry", claim.id, claim.fence, error_body(error, reason), _ms(after))


def _postponed(claim: Claim, error: Snooze | RateLimited) -> TaskOutcome:
    """The task comes back later, without costing an attempt; its limit may be paused until then."""
    if isinstance(error, Snooze):
        return snoozed(claim, error.seconds, because="its handler raised Snooze")
    try:
        # the one that was named, else the task's own first one
        slot = encode_limit_name(error.key) if error.key else next(iter(claim.spec.limits), "")
    except InvalidInput as bad:
        if not is_error(bad, "invalid-limit"):
            raise
        return failed(claim, bad, "exception")
    if not slot:
        return snoozed(claim, error.seconds, because="its handler raised RateLimited")
    return TaskOutcome("rate-limited", claim.id, claim.fence, slot.encode(), _ms(error.seconds))


def _decisive(error: BaseException) -> BaseException:
    """The final error or control exception inside a group, as from a TaskGroup; else `error`."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    found = error.subgroup(lambda one: bool(_final_reason(one))) or error.subgroup(ControlException)
    return _decisive(found.exceptions[0]) if found else error


def _final_reason(error: BaseException) -> str:
    """The reason of an error that a retry cannot repair; "" for others."""
    if isinstance(error, BatchResultCountMismatch):
        return "result-count"
    if isinstance(error, TotalTimeoutExceeded):
        return "deadline"
    if not isinstance(error, CoordqError):
        return "exception" if hasattr(error, REPLAYED) else ""
    is_final = isinstance(error, PayloadTooLarge) or hasattr(error, REPLAYED)
    return error.code if is_final or is_error(error, *FINAL_CODES) else ""


def result_too_large(handler: Handler, size: int, most: int) -> PayloadTooLarge:
    """The error for a result of `size` bytes where `most` are allowed."""
    advice = "Set COORDQ_BLOB_URL to a folder or an S3 bucket for larger results"
    if handler.handles_messages or most == VALUE_MAX:
        advice = "Store the data elsewhere and return where it is"
    return PayloadTooLarge(
        f"task {handler.name!r} returned {size:,} bytes of JSON; {most:,} are allowed. {advice}.",
        code="result-too-large",
        size=size,
    )


def invalid_arguments(claim: Claim, error: InvalidArguments) -> TaskOutcome:
    """The arguments do not fit the handler, or are gone: a retry cannot repair that."""
    return failed(claim, error, error.code)


def _ms(seconds: float) -> int:
    return max(0, round(seconds * 1000))


def attempt_error(outcome: TaskOutcome, error: BaseException) -> AttemptError:
    """The stored error of a failed attempt, together with the exception that caused it."""
    frames = error.__traceback__ and own_frames(error.__traceback__)
    return AttemptError(read_json(outcome.body), (type(error), error, frames))
