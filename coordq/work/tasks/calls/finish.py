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
from coordq.work.tasks.key_templates import filled_limits
from coordq.work.tasks.stored_error import short_error

OUTCOMES_MAX: Final = 64
"""How many outcomes a worker sends in one call. It sends fewer if they cost Redis more."""
DECODED_MAX: Final = 16 * 1024
"""Bytes of a result that Redis decodes for conditions. The worker evaluates larger results."""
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


@dataclass(slots=True, unsafe_hash=True)  # not frozen, because that is slow to create
class TaskOutcome:
    """How one run of a task ended."""

    kind: str
    """succeeded, retry, failed (a dead letter), snooze, release (back to the front of its ready
    list), cancelled or suspend (it waits, and holds no slot). Snooze, release and suspend do not
    count as an attempt. rate-limited is a snooze that also pauses a limit for the whole fleet;
    `body` names the limit. reroute is a snooze that workers of one code version may cut short;
    `body` is an error that names it in "rerouted_to". continue starts the task again, with `body`
    as its arguments. set-limits is a release that gives the task the limits in `body`. hold keeps
    the task for a worker whose code fits its journal; `body` is an error. park is a snooze that
    ends when a limit has room for one of the task's steps. set-unique is a snooze that gives the
    task a unique key; `body` has the words for its spec line."""
    id: str
    fence: int
    body: bytes = b""
    """JSON: the result, or the error as {"type", "message", "traceback", "reason"}; for suspend
    what it waits for, see `stored_waits.py`.
    For snooze and release it is text, which completes "It was put back, because ..."."""
    delay_ms: int = 0
    """For retry, snooze and rate-limited the delay; for suspend the timeout, 0 for none, or how
    long a wait for a time takes."""
    units: float | None = None
    """What the run cost, in units of quotas; None: the cost that the task declared."""
    condition_values: str = ""
    """For succeeded: which conditions hold for the result, if the worker has evaluated them."""
    last_write: int = 0
    """The serial of the last write that Redis has confirmed to the run."""
    is_of_step: bool = False
    """For retry: whether a step has failed, which uses none of the task's attempts."""
    has_clean_up: bool | None = None
    """Whether the handler has clean-up steps left; None: it may, if it has stored steps."""
    is_cached: bool = False
    """Whether the run stays in the worker's memory, and would like to get the next claim."""
    is_interrupted: bool = False
    """For release: whether the handler had begun, so that the history shows a restart."""


def with_filled_limits(claim: Claim) -> TaskOutcome:
    """Returns an outcome by which a task gets the keys of its limits instead of running.

    Raises:
        InvalidArguments: An argument is missing, or cannot be part of a key.
        Exception: One of READ_ERRORS, if the arguments or the templates are damaged.
    """
    limits = filled_limits(claim.spec, read_json(claim.args)) or ()
    return TaskOutcome("set-limits", claim.id, claim.fence, ",".join(limits).encode())


@dataclass(frozen=True, slots=True)
class FinishResult:
    """The answers to the outcomes, and the tasks that were claimed."""

    statuses: tuple[str, ...]
    """One per outcome. "ok"; "duplicate": the same claim committed one before; "stale": refused,
    since the claim is lost; "dependency-cycle" or "senseless-wait": the task is a dead letter
    instead of suspended."""
    claimed: ClaimResult


def finish(
    shard: int,
    outcomes: Sequence[TaskOutcome],
    request: ClaimRequest | None = None,
    *,
    release: str = "",
) -> Call[FinishResult]:
    """Commits outcomes, and claims what `request` asks for.

    Repeating the call has no second effect. `release` names the code that has run the tasks.
    """
    args: list[Argument] = [*(request or NO_CLAIM).args, release or "-"]
    for outcome in outcomes:
        kind = OUTCOME.RETRY_STEP if outcome.is_of_step else LETTERS[outcome.kind]
        if outcome.is_interrupted:
            kind = OUTCOME.INTERRUPTED
        # Most outcomes have none of these, and stay one letter, which the short path requires.
        has_remark = outcome.has_clean_up is not None or outcome.is_cached
        if outcome.units is not None or outcome.last_write or has_remark:
            units = "-" if outcome.units is None else format_decimal(outcome.units)
            kind = f"{kind} {units} {outcome.last_write}"
            if has_remark:
                kind += " c" if outcome.is_cached else f" {outcome.has_clean_up:d}"
        args += (
            kind,
            f"{outcome.id}|{outcome.fence}",
            # Only a success has conditions, and it has no delay, so they share an argument.
            outcome.condition_values or outcome.delay_ms,
            _body_to_store(outcome),
        )
    return Call("tasks/finish", shard, tuple(args), _read)


def _body_to_store(outcome: TaskOutcome) -> bytes:
    """Returns the body for tasks/finish. Logs, hooks and traces have had the whole error by now."""
    if outcome.kind == "retry":
        return short_error(outcome.body)
    if outcome.kind == "failed":
        short = short_error(outcome.body)
        if short != outcome.body:
            return outcome.body + b"\n" + short  # only Redis knows whether it has room
    return outcome.body


def _read(reply: Any) -> FinishResult:
    statuses, *claimed = reply
    return FinishResult(
        tuple(status.decode() for status in statuses),
        read_claim_result(*claimed),
    )
