"""Determines which errors are final: neither a step nor its task is retried for them.

An error is final if a later run would get it again from the journal, or if the handler has begun
to clean up after it. An error caused by a final error is also final.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from coordq.errors import CoordqError, PayloadTooLarge, is_error
from coordq.work.tasks.control_exceptions import ControlException

FINAL_CODES: Final = (
    "ambiguous-key",
    "blob-lost",
    "blocking-wait",
    "budget-exceeded",
    "depth-limit-exceeded",
    "hop-limit-exceeded",
    "inside-step",
    "invalid-limit",
    "no-blob-store",
    "no-durable-context",
    "not-awaited",
    "own-unique-key",
    "question-cycle",
    "result-not-json",
    "session-closed",
    "spawn-key-reused",
    "unsupported-wait",
)
"""The codes of coordq errors that a retry cannot fix."""
_FINAL: Final = "_coordq_final"
_REPLAYED: Final = "_coordq_replayed"
_REFUSES_OUTCOME: Final = "_coordq_refuses_outcome"


def mark_final[E: BaseException](error: E) -> E:
    """Marks an error so that neither the step nor the task is retried for it. Returns the error."""
    vars(error)[_FINAL] = True  # setattr would fail for a frozen dataclass
    return error


def mark_replayed[E: BaseException](error: E) -> E:
    """Marks an error as one that later runs will get from the journal, and returns it."""
    vars(error)[_REPLAYED] = True
    return error


def mark_refuses_outcome(error: BaseException) -> None:
    """Marks an error as meaning that an agent framework has rejected a step's stored outcome.

    If an earlier run accepted the same outcome, the code must have changed since. The task is then
    held instead of failed.
    """
    vars(error)[_REFUSES_OUTCOME] = True


def refuses_outcome(error: BaseException) -> bool:
    """Returns whether `mark_refuses_outcome` was called for an error or one of its causes."""
    return any(_REFUSES_OUTCOME in vars(cause) for cause in causes(error))


def is_marked_final(error: BaseException) -> bool:
    """Returns whether `mark_final` was called for this error, ignoring its causes."""
    return _FINAL in vars(error)


def is_final(error: BaseException, *, ignoring: BaseException | None = None) -> bool:
    """Returns whether an error is final, which means that nothing is retried for it.

    Args:
        error: The exception raised by a step or a handler.
        ignoring: An error that must not count as a cause. If a step is called in an `except` block,
            Python chains the caught error to the step's errors, although they are unrelated.
    """
    if unrepairable_cause(error, ignoring) is not None:
        return True
    return any(is_marked_final(cause) for cause in causes(error, ignoring))


def unrepairable_cause(
    error: BaseException, ignoring: BaseException | None = None
) -> CoordqError | None:
    """Returns the non-retryable coordq error behind `error`, even if a framework wrapped it.

    Only `raise ... from` counts as wrapping. If an `except` block tries a fallback and that fails,
    the new error is independent and may be worth a retry.
    """
    for cause in causes(error, ignoring, only_wrapped=True):
        if isinstance(cause, CoordqError) and is_error(cause, PayloadTooLarge, *FINAL_CODES):
            return cause
    return None


def is_replayed(error: BaseException) -> bool:
    """Returns whether an error or one of its causes will be replayed from the journal."""
    return any(_REPLAYED in vars(cause) for cause in causes(error))


def causes(
    error: BaseException | None,
    ignoring: BaseException | None = None,
    *,
    only_wrapped: bool = False,
) -> Iterator[BaseException]:
    """Yields an error, the members of a group, and all errors that have led to these.

    Args:
        error: The error to start from.
        ignoring: An error to leave out, together with its own causes.
        only_wrapped: Whether to follow only `raise ... from`. A control exception such as `Retry`
            is not unwrapped, because it is an explicit decision about what happens next.
    """
    seen = {id(ignoring)}
    pending = [error]
    while pending:
        current = pending.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        if not only_wrapped:
            pending += (current.__context__, current.__cause__)
        elif current.__suppress_context__ and not isinstance(current, ControlException):
            # After `raise ... from None`, the wrapped error is only in `__context__`.
            pending.append(current.__cause__ or current.__context__)
        if isinstance(current, BaseExceptionGroup):
            pending += reversed(current.exceptions)
