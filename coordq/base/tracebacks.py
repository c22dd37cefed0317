"""Clears the tracebacks of handled exceptions, so that their local variables are freed."""

from __future__ import annotations


def drop_tracebacks(*errors: BaseException | None) -> None:
    """Clears the tracebacks of errors, including chained errors and exception group members.

    This frees the frames' local variables immediately. A variable such as a future may refer back
    to the error, and that cycle would otherwise last until the next garbage collection. Existing
    log records are unaffected, because they hold their own reference to the traceback.
    """
    remaining = list(errors)
    seen = set()
    while remaining:
        error = remaining.pop()
        if error is None or id(error) in seen:
            continue
        seen.add(id(error))
        # Call `with_traceback`, because assigning to `__traceback__` fails if the error is a frozen
        # dataclass.
        BaseException.with_traceback(error, None)
        remaining += [error.__cause__, error.__context__]
        if isinstance(error, BaseExceptionGroup):
            remaining += error.exceptions
