"""What callers hear of errors, and what the log says about their calls.

Libraries put URLs with keys, host names and SQL into their exceptions. So a caller gets only the
messages that were written for it, and for the others an id by which an operator finds them.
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
"""Subclasses of the former, whose messages can name addresses and settings."""

_log: Final = logging.getLogger("coordq.access")


class ErrorForCaller(NamedTuple):
    """An error as a caller may see it."""

    code: str
    message: str
    error_id: str = ""
    """If the real message is hidden: the id of its line in the log. `message` has it too."""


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
    """Returns the code by which callers and the log know an exception."""
    return error.code if isinstance(error, errors.CoordqError) else "bug"


def public_error(error: BaseException) -> ErrorForCaller:
    """Returns what a caller hears of an exception in the server, and logs what that leaves out."""
    if isinstance(error, _ABOUT_THE_REQUEST) and not isinstance(error, _ABOUT_THE_SERVER):
        return ErrorForCaller(error.code, error.message)
    error_id = secrets.token_hex(ERROR_ID_LENGTH // 2)
    if isinstance(error, errors.CoordqError):
        _log.error("error %s: %s: %s", error_id, error.code, error.message)
    else:
        _log.error("error %s: a request failed", error_id, exc_info=error)
    return _hidden(code_of(error), "The server could not complete the request.", error_id)


def public_task_error(task: Task) -> ErrorForCaller | None:
    """Returns what a caller hears of a task's last error, and logs what that leaves out.

    The code is `rejected`, `approval-rejected`, `invalid-arguments`, `task-cancelled` or
    `task-failed`.
    """
    if task.error is None:
        return None
    # What follows a colon in a reason is text of the handler.
    reason = str(task.reason or "exception").partition(":")[0]
    message = str(task.error.get("message") or reason)
    kind = str(task.error.get("type"))
    # The text of a validator's unexpected exception is as private as that of the handler's.
    has_bad_arguments = reason == "invalid-arguments" and not task.error.get("validator_crashed")
    if reason == "rejected" or has_bad_arguments:
        return ErrorForCaller(reason, message)
    if reason == "approval-rejected":  # who rejected it, and their note, are for the team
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
    """Logs an error once, however often callers poll. All servers return the same id for it."""
    error_id = digest(task_id, attempt)[:ERROR_ID_LENGTH]
    _log.warning("error %s: task %s failed with %r", error_id, task_id, f"{kind}: {message}")
    return error_id


def _hidden(code: str, summary: str, error_id: str) -> ErrorForCaller:
    message = f"{summary} The server's log has the details, under the error id {error_id}."
    return ErrorForCaller(code, message, error_id)
