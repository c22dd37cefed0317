"""Frees the frames of an exception that has been dealt with."""

from __future__ import annotations


def drop_tracebacks(*errors: BaseException | None) -> None:
    """Removes the tracebacks of errors, their causes and their members. Log records keep theirs.

    A traceback holds the variables of its frames. If one of them leads back to the error, as an
    asyncio task or a future does, only the garbage collector could free them.
    """
    remaining = list(errors)
    seen = set()
    while remaining:
        error = remaining.pop()
        if error is None or id(error) in seen:
            continue
        seen.add(id(error))
        BaseException.with_traceback(error, None)  # a frozen dataclass refuses an assignment
        remaining += [error.__cause__, error.__context__]
        if isinstance(error, BaseExceptionGroup):
            remaining += error.exceptions
