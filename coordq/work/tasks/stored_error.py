"""Turns an exception into the bounded JSON that a task's record holds.

Scripts search this JSON as text instead of decoding it, so its layout is part of the format:

- No space follows a comma or a colon.
- "reason" comes directly after "traceback". tasks/lib/finalize_task finds the end of a large
  traceback that way, to keep it out of the record.
- Fields that appear in task listings come before "traceback", because tasks/list_tasks truncates
  the error there.
- "code" and "reason" contain no escapes. tasks/finish reads a reason up to the next quote.
"""

from __future__ import annotations

import os
import re
import traceback
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any, Final

from coordq.base.json_fields import dump_json, read_json
from coordq.base.untrusted_data import READ_ERRORS
from coordq.errors import CoordqError, InvalidArguments, TaskFailed
from coordq.work.tasks.control_exceptions import ControlException, Retry

MESSAGE_MAX: Final = 2_000
TRACEBACK_MAX: Final = 8_192
REASON_MAX: Final = 200
FRAMES_MAX: Final = 60
SHORT_ERROR_MAX: Final = 600
"""The size in bytes up to which `short_error` leaves an error unchanged."""
SHORT_MESSAGE_MAX: Final = 240
SHORT_FRAME_MAX: Final = 130
"""The maximum size of a shortened frame, including its location and source line, in bytes."""
ORIGIN: Final = "_coordq_origin"
"""The name of an exception attribute with extra fields to store, such as the failed step.

A replayed exception uses the attribute to carry the fields of the original exception.
"""
_PACKAGE_FOLDER: Final = str(Path(__file__).parents[2]) + os.sep
_TRACEBACK_HEADING: Final = re.compile(r"^[ |]*Traceback \(most recent call last\):$", re.MULTILINE)
_FRAME: Final = re.compile(
    # Matches a traceback frame, such as `File "app.py", line 3, in main`, and its line of code. The
    # margin allows for the "|" that begins each line in an exception group.
    r'^(?P<margin>[ |]*)File "(?P<path>.*)", (?P<place>line \d+, in .*)'
    r"(?:\n(?P=margin)  (?P<code>.*))?",
    re.MULTILINE,
)


class TimedOut(Exception):
    """The run took longer than the task's timeout."""


class TotalTimeoutExceeded(Exception):
    """The task's total timeout has passed."""


class Cancelled(Exception):
    """The task was cancelled while it ran."""


def error_body(error: BaseException, reason: str, **facts: Any) -> bytes:
    """Returns an exception as bounded JSON: its `error_fields`, "reason" and `facts`."""
    fields = error_fields(error) | facts
    trace = fields.pop("traceback")
    kind, colon, detail = reason.partition(":")
    reason = kind + colon + _masked(detail)
    body = {**fields, "traceback": trace, "reason": _without_escapes(reason)}
    return dump_json(body)


def error_fields(error: BaseException) -> dict[str, Any]:
    """Returns the fields to store for an exception, after unwrapping it with `reported_error`.

    These always include "type", "message" and "traceback". A CoordqError adds "code". If the
    exception came from a step, "step" and "attempt" are added, and the traceback is from that
    attempt. An agent's step also adds "call", such as `tool refund`.
    """
    reported = reported_error(error)
    code = str(reported.code) if isinstance(reported, CoordqError) else ""
    return {
        "type": type(reported).__name__,
        **({"code": _without_escapes(code)} if code else {}),
        "message": stored_message(message_of(reported)),
        **_facts_for_readers(reported),
        "traceback": _valid_unicode(_trace(reported)),
        **vars(reported).get(ORIGIN, {}),
        **vars(error).get(ORIGIN, {}),
    }


def _facts_for_readers(error: BaseException) -> dict[str, Any]:
    """Returns the error details that coordq needs later, to be stored as separate fields."""
    if isinstance(error, InvalidArguments) and error.facts.get("validator_crashed"):
        return {"validator_crashed": True}
    if not isinstance(error, TaskFailed):
        return {}
    # A failed plan's error has `retry_order`, the list of tasks to retry. If the current task
    # failed because it was waiting for that plan, copy the list into its error too.
    stored = error.facts.get("error")
    facts = stored if isinstance(stored, dict) else error.facts
    return {"retry_order": facts["retry_order"]} if "retry_order" in facts else {}


def reported_error(error: BaseException) -> BaseException:
    """Returns the cause of a `Retry` exception. Any other exception is returned unchanged.

    `Retry` only says when to run again, so the underlying error is more useful to report. If
    `Retry` was raised with neither `from` nor a reason, the cause is the exception that was being
    handled, as in Celery.
    """
    if not isinstance(error, Retry):
        return error
    if error.reason or error.__suppress_context__:
        return error if error.__cause__ is None else error.__cause__
    return error if error.__context__ is None else error.__context__


def short_error(body: bytes) -> bytes:
    """Shortens an error from `error_body` to the start of its message and a few frames.

    When an external service is down, every queued task may fail and store an error. Redis accepts
    these writes even beyond `maxmemory`, so each error has to be small.
    """
    if len(body) <= SHORT_ERROR_MAX:
        return body
    try:
        fields = read_json(body)
        if not fields["traceback"]:
            # Do not shorten an error that has no traceback. An agent may have written its message
            # deliberately, as advice for the next attempt.
            return body
        fields["message"] = short_message(fields["message"])
        fields["traceback"] = short_traceback(fields["traceback"])
    except READ_ERRORS:
        return body
    return dump_json(fields)


def short_message(message: str) -> str:
    """Truncates an error message to the length that `short_error` keeps."""
    return _cut(message, SHORT_MESSAGE_MAX)


def short_traceback(text: str) -> str:
    """Returns three frames of a traceback: the first, which is the handler's, and the last two.

    For chained exceptions and exception groups, only the last exception is used.
    """
    last_exception = _TRACEBACK_HEADING.split(text)[-1]
    frames = [_short_frame(match) for match in _FRAME.finditer(last_exception)]
    if frames[1:-2]:
        frames[1:-2] = ["  ...\n"]
    return "".join(frames)


def _short_frame(frame: re.Match[str]) -> str:
    folder_and_file = "/".join(Path(frame["path"]).parts[-2:])
    text = f'  File "{folder_and_file}", {frame["place"]}'
    if frame["code"]:
        text += f"\n    {frame['code']}"
    return _cut(text, SHORT_FRAME_MAX) + "\n"


def _cut(text: str, max_bytes: int) -> str:
    """Truncates a string to `max_bytes` of UTF-8, ending it with "..." if it was cut."""
    encoded = text.encode(errors="replace")
    if len(encoded) <= max_bytes:
        return text
    return encoded[: max_bytes - len("...")].decode(errors="ignore") + "..."


def stored_message(text: str) -> str:
    """Prepares an error message for storage by masking the task's secrets and truncating it."""
    return _valid_unicode(_masked(text))[:MESSAGE_MAX]


def message_of(error: object) -> str:
    """Returns `str(error)`, and never raises."""
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - a broken __str__ must not cost the report
        return "<its message cannot be shown>"


def _masked(text: str) -> str:
    """Masks the running task's secrets. Call this before truncating, which could split a secret."""
    # Imported lazily, because a process that only enqueues loads this module but never masks.
    from coordq.base.masking import mask_texts
    from coordq.work.tasks.claim_secrets import current_secrets

    return str(mask_texts(text, current_secrets()))


def _valid_unicode(text: str) -> str:
    """Replaces lone surrogates in a string with question marks."""
    return text.encode(errors="replace").decode()


def _without_escapes(reason: str) -> str:
    """Returns a reason on one line, without the characters that JSON would escape."""
    text = _valid_unicode(reason)[:REASON_MAX].translate({ord('"'): "'", ord("\\"): "/"})
    return "".join(letter if letter.isprintable() else " " for letter in text)


def _trace(error: BaseException) -> str:
    """Formats the end of an exception's traceback, in at most 8 KiB.

    Returns "" for a ControlException such as `Retry`, unless it was raised `from` another error.
    """
    is_only_control = isinstance(error, ControlException) and error.__cause__ is None
    if is_only_control or error.__traceback__ is None:
        return ""
    own = own_frames(error.__traceback__)
    try:
        lines = traceback.format_exception(type(error), error, own, limit=-FRAMES_MAX)
    except Exception:  # noqa: BLE001 - a broken __str__ must not cost the report
        lines = traceback.format_tb(own, limit=-FRAMES_MAX)
    text = _masked("".join(lines))
    return text if len(text) <= TRACEBACK_MAX else _tail(text)


def is_own_frame(frame: FrameType) -> bool:
    """Returns whether a frame runs coordq's code."""
    return frame.f_code.co_filename.startswith(_PACKAGE_FOLDER)


def own_frames(trace: TracebackType) -> TracebackType | None:
    """Returns the traceback from its first frame outside coordq, or None if it has none."""
    frame_link: TracebackType | None = trace
    while frame_link is not None and is_own_frame(frame_link.tb_frame):
        frame_link = frame_link.tb_next
    return frame_link


def _tail(text: str) -> str:
    """Returns the end of a long traceback, from the start of a line if there is one."""
    tail = text[-TRACEBACK_MAX + 10 :]
    if "\n" in tail[:-1]:
        _, _, tail = tail.partition("\n")
    return "...\n" + tail
