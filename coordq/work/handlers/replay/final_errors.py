"""Tells which errors are final: neither a step nor its task is retried for them.

An error is final if a later run would get it again from the journal, or if the handler has begun
to clean up after it. So is any error that was raised because of such a one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, TypeVar

from coordq.errors import CoordqError, PayloadTooLarge, is_error

E = TypeVar("E", bound=BaseException)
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
    "unsupported-wait",
)
"""Errors of coordq that another attempt cannot repair."""
_FINAL: Final = "_coordq_final"
_REPLAYED: Final = "_coordq_replayed"


def mark_final(error: E) -> E:
    """Makes an error final, and returns it."""
    vars(error)[_FINAL] = True  # setattr would fail for a frozen dataclass
    return error


def mark_replayed(error: E) -> E:
    """Notes that later runs get this error from the journal, and returns it."""
    vars(error)[_REPLAYED] = True
    return error


def is_marked_final(error: BaseException) -> bool:
    """Returns whether `mark_final` was called for this very error."""
    return _FINAL in vars(error)


def is_final(error: BaseException, *, ignoring: BaseException | None = None) -> bool:
    """Returns whether an error is final.

    Args:
        error: What a step or a handler has raised.
        ignoring: The error that was being handled when the step began. Python makes it the context
            of the step's own errors, although it has not caused them.
    """
    if is_beyond_repair(error):
        return True
    return any(is_marked_final(cause) for cause in causes(error, ignoring))


def is_beyond_repair(error: BaseException) -> bool:
    """Returns whether it is an error of coordq that each attempt would get, or a group with one."""
    if isinstance(error, BaseExceptionGroup):
        return any(is_beyond_repair(member) for member in error.exceptions)
    return isinstance(error, CoordqError) and is_error(error, PayloadTooLarge, *FINAL_CODES)


def is_replayed(error: BaseException) -> bool:
    """Returns whether an error follows from the journal, so that later runs get it too."""
    return any(_REPLAYED in vars(cause) for cause in causes(error))


def causes(
    error: BaseException | None, ignoring: BaseException | None = None
) -> Iterator[BaseException]:
    """Yields an error, the members of a group, and all errors that have led to these."""
    seen = {id(ignoring)}
    pending = [error]
    while pending:
        current = pending.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        pending += (current.__context__, current.__cause__)
        if isinstance(current, BaseExceptionGroup):
            pending += reversed(current.exceptions)
