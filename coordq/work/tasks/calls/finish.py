"""Commits the outcomes of runs, and claims the next tasks in the same round trip."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.base.wording import format_decimal
from coordq.engine.call import Argument, Call
from coordq.engine.codes import OUTCOME
from coordq.work.tasks.calls.claim import (
    NO_CLAIM,
    Claim,
    ClaimRequest,
    ClaimResult,
    read_claim_result,
)
from coordq.work.tasks.options.key_templates import filled_limits
from coordq.work.tasks.stored_error import short_error

OUTCOMES_MAX: Final = 64
"""The maximum number of outcomes in one call. Workers send fewer if the outcomes are expensive."""
NO_SLOT: Final = "its worker had no free slot"
"""The reason for releasing a prefetched task."""
DECODED_MAX: Final = 16 * 1024
"""The largest result, in bytes, that Redis decodes to evaluate a flow's edge conditions.

For a larger result, the worker evaluates the conditions.
"""
LETTERS: Final = {
    "succeeded": OUTCOME.SUCCEEDED,
    "retry": OUTCOME.RETRY,
    "failed": OUTCOME.FAILED,
    "snooze": OUTCOME.SNOOZE,
    "release": OUTCOME.RELEASE,
    "cancelled": OUTCOME.CANCELLED,
    "suspend": OUTCOME.SUSPEND,
    "continue": OUTCOME.CONTINUE,
    "rate-limited": OUTCOME.RATE_LIMITED,
    "park": OUTCOME.PARK,
    "reroute": OUTCOME.REROUTE,
    "hold": OUTCOME.HOLD,
    "set-limits": OUTCOME.SET_LIMITS,
    "set-unique": OUTCOME.SET_UNIQUE,
}


# Not frozen, because frozen dataclasses are slow to create.
@dataclass(slots=True, unsafe_hash=True)
class TaskOutcome:
    """How one run of a task ended."""

    kind: str
    """What Redis should do with the task.

    - succeeded, cancelled: End the task.
    - retry: Schedule another attempt.
    - failed: Make the task a dead letter.
    - snooze: Run the task again later, without using an attempt.
    - release: Return the task to the front of its ready list, without using an attempt.
    - suspend: Let the task wait without occupying a slot or using an attempt.
    - continue: Restart the task with `body` as its arguments. A second line has new headers.
    - hold: Keep the task for a worker whose code matches its journal. `body` is an error.
    - rate-limited: Snooze, and pause the limit named in `body` for the whole fleet.
    - reroute: Snooze, but let workers of one code version claim the task early. `body` is an error
      that names the version in "rerouted_to".
    - park: Snooze until a limit has room for one of the task's steps.
    - set-limits: Release, and give the task the limits in `body`.
    - set-unique: Snooze, and give the task a unique key. `body` holds the spec line fields.
    """
    id: str
    fence: int
    body: bytes = b""
    """The outcome's data, usually the result or {"type", "message", "traceback", "reason"}.

    For suspend, it is JSON describing the wait (see `stored_waits.py`). For snooze and release, it
    is plain text that gives the reason. Users see it after the words "It was put back, because".
    """
    delay_ms: int = 0
    """The delay before the next run. For suspend, the sleep time or timeout (0 means none)."""
    units: float | None = None
    """What the run has spent. If it is None, limits keep the cost that the task declared."""
    tokens: float | None = None
    """What the task's limits are charged instead of `units`."""
    condition_values: str = ""
    """Which flow conditions the result satisfies, if the worker evaluated them itself."""
    last_write: int = 0
    """The serial number of the run's last write that Redis confirmed."""
    is_of_step: bool = False
    """Whether the retry is for a failed step, and so uses none of the task's attempts."""
    has_clean_up: bool | None = None
    """Whether the handler would have clean-up steps to run if the task were cancelled.

    None means unknown. Any task with stored steps is then assumed to have clean-up steps.
    """
    is_cached: bool = False
    """Whether the run stays in the run cache, so this worker should get the next claim."""
    is_interrupted: bool = False
    """Whether the handler had already started when the worker gave up its claim.

    If so, the history records the run as interrupted.
    """


def with_filled_limits(claim: Claim) -> TaskOutcome:
    """Returns an outcome that requeues the task with limits like `api:{user_id}` filled in.

    Raises:
        InvalidArguments: An argument is missing, or cannot be part of a key.
        Exception: One of READ_ERRORS, if the arguments or the templates are damaged.
    """
    limits = filled_limits(claim.spec, read_json(claim.args)) or ()
    return TaskOutcome("set-limits", claim.id, claim.fence, ",".join(limits).encode())


@dataclass(frozen=True, slots=True)
class FinishResult:
    """The status of each submitted outcome, and the newly claimed tasks."""

    statuses: tuple[str, ...]
    """One status for each submitted outcome.

    - ok: The outcome was stored.
    - duplicate: This claim had already committed an outcome.
    - stale: The outcome was rejected because the claim was lost.
    - dependency-cycle: The task's wait would deadlock, so the task became a dead letter.
    - senseless-wait: The task's wait was malformed, so the task became a dead letter.
    """
    claimed: ClaimResult


def finish(
    shard: int,
    outcomes: Sequence[TaskOutcome],
    request: ClaimRequest | None = None,
    *,
    release: str = "",
) -> Call[FinishResult]:
    """Commits outcomes, and claims new tasks as specified by `request`.

    The call is idempotent. `release` is the name of the deployed release that ran the tasks.
    """
    request = request or NO_CLAIM
    args: list[Argument] = [*request.args, release or "-", request.prefetch]
    for outcome in outcomes:
        kind = OUTCOME.RETRY_STEP if outcome.is_of_step else LETTERS[outcome.kind]
        if outcome.is_interrupted:
            kind = OUTCOME.INTERRUPTED
        # Append the optional fields only when needed, because the script's fast path requires
        # `kind` to be a single letter.
        has_remark = outcome.has_clean_up is not None or outcome.is_cached
        if outcome.units is not None or outcome.last_write or has_remark:
            units = "-" if outcome.units is None else format_decimal(outcome.units)
            tokens = units if outcome.tokens is None else format_decimal(outcome.tokens)
            kind = f"{kind} {units} {tokens} {outcome.last_write}"
            if has_remark:
                kind += " c" if outcome.is_cached else f" {outcome.has_clean_up:d}"
        args += (
            kind,
            f"{outcome.id}|{outcome.fence}",
            # The two values can share one argument because at most one is set: only a successful
            # outcome has `condition_values`, and it never has a delay.
            outcome.condition_values or outcome.delay_ms,
            _body_to_store(outcome),
        )
    return Call("tasks/finish", shard, tuple(args), _read, raw=True)


def _body_to_store(outcome: TaskOutcome) -> bytes:
    """Returns the outcome's data to send to Redis, with errors shortened to save memory.

    For a dead letter, both the full and the shortened error are sent. Logs, hooks and traces have
    already received the full error.
    """
    if outcome.kind == "retry":
        return short_error(outcome.body)
    if outcome.kind == "failed":
        short = short_error(outcome.body)
        if short != outcome.body:
            # Send both the full and the short error. The script chooses, because only it knows
            # whether Redis has enough memory for the full one.
            return outcome.body + b"\n" + short
    return outcome.body


def _read(reply: Any) -> FinishResult:
    statuses, *claimed = reply
    return FinishResult(tuple(map(bytes.decode, statuses)), read_claim_result(claimed))
