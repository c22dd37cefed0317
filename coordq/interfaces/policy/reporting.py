"""Sanitizes errors for callers, and writes the access log.

Exceptions from libraries can contain URLs with keys, host names and SQL. A caller therefore sees
only messages that were written for callers. Any other message is replaced by an error ID, which an
operator can look up in the log.
"""

from __future__ import annotations

import logging
import secrets
from functools import lru_cache
from typing import Final, NamedTuple

from coordq import errors
from coordq.base.content_hash import digest
from coordq.interfaces.policy.tokens import Caller
from coordq.work.tasks.model import Task, TaskState

ERROR_ID_LENGTH: Final = 12
_ABOUT_THE_REQUEST: Final = (
    errors.InvalidInput,
    errors.NotFound,
    errors.Refused,
    errors.WaitTimeout,
)
_ABOUT_THE_SERVER: Final = (
    errors.InvalidSetting,
    errors.ReadOnly,
    errors.RedisFull,
    errors.StoreFull,
    errors.WrongColdStore,
    errors.WrongConsensusStore,
)
"""Errors that are hidden from callers, because their messages can reveal addresses and settings.

They are subclasses of errors in `_ABOUT_THE_REQUEST`, so callers would see them if they were not
listed here.
"""

_log: Final = logging.getLogger("coordq.access")


class ErrorForCaller(NamedTuple):
    """An error as a caller may see it."""

    code: str
    message: str
    error_id: str = ""
    """The ID under which the server logged the details that it hides from the caller.

    The ID also appears in `message`. It is empty if nothing was hidden.
    """


def log_call(caller: Caller | None, action: str, outcome: str = "ok", /, **about: object) -> None:
    """Logs a call, as a warning if its outcome is the code of an error.

    Args:
        caller: None if the request had no valid token.
        about: Ids and names. Never pass arguments, results or tokens.
    """
    who = repr(caller.name) if caller else "an unknown caller"
    if caller and caller.tenant:
        who += f" of tenant {caller.tenant!r}"
    level = logging.INFO if outcome == "ok" else logging.WARNING
    _log.log(level, "%s called %s %.500r: %s", who, action, about, outcome)


def code_of(error: BaseException) -> str:
    """Returns an exception's error code, or "bug" if it is not a CoordqError."""
    return error.code if isinstance(error, errors.CoordqError) else "bug"


def public_error(error: BaseException) -> ErrorForCaller:
    """Sanitizes a server exception for the caller, and logs any hidden details."""
    if isinstance(error, _ABOUT_THE_REQUEST) and not isinstance(error, _ABOUT_THE_SERVER):
        return ErrorForCaller(error.code, error.message)
    error_id = secrets.token_hex(ERROR_ID_LENGTH // 2)
    if isinstance(error, errors.CoordqError):
        _log.error("error %s: %s: %s", error_id, error.code, error.message)
    else:
        _log.error("error %s: a request failed", error_id, exc_info=error)
    return _hidden(code_of(error), "The server could not complete the request.", error_id)


def public_task_error(task: Task) -> ErrorForCaller | None:
    """Sanitizes a task's last error for the caller, and logs any hidden details.

    The code is `rejected`, `approval-rejected`, `invalid-arguments`, `task-cancelled` or
    `task-failed`.
    """
    if task.error is None:
        return None
    # A reason can have the form "kind:detail". Drop the detail, which comes from the handler and
    # may be private.
    reason = str(task.reason or "exception").partition(":")[0]
    message = str(task.error.get("message") or reason)
    kind = str(task.error.get("type"))
    # Show validation errors to the caller. If the validator itself crashed, hide the message, as
    # for an exception in the handler.
    has_bad_arguments = reason == "invalid-arguments" and not task.error.get("validator_crashed")
    if reason == "rejected" or has_bad_arguments:
        return ErrorForCaller(reason, message)
    if reason == "approval-rejected":  # The reviewer's name and note are private.
        return ErrorForCaller(reason, "The task needed an approval, which was rejected.")
    if reason == "cancelled":
        return ErrorForCaller("task-cancelled", message)
    error_id = _log_task_error(task.id, task.attempt, kind, message)
    if task.state is TaskState.CANCELLED:
        return _hidden("task-cancelled", f"The task was cancelled ({reason}).", error_id)
    what = "is held" if task.held else "failed"
    return _hidden("task-failed", f"The task {what} ({reason}).", error_id)


@lru_cache(maxsize=1024)
def _log_task_error(task_id: str, attempt: int, kind: str, message: str) -> str:
    """Logs a task's error, and returns the error ID by which an operator can find the log line.

    The cache avoids logging the error again each time a caller polls. The ID depends only on the
    task and the attempt, so all servers return the same ID.
    """
    error_id = digest(task_id, attempt)[:ERROR_ID_LENGTH]
    _log.warning("error %s: task %s failed with %r", error_id, task_id, f"{kind}: {message}")
    return error_id


def _hidden(code: str, summary: str, error_id: str) -> ErrorForCaller:
    message = f"{summary} The server's log has the details, under the error id {error_id}."
    return ErrorForCaller(code, message, error_id)
