"""Turns an exception into the bounded JSON that a task's record holds.

Scripts search this JSON as text instead of decoding it, so its layout is part of the format:

- No space follows a comma or a colon.
- "reason" comes directly after "traceback". tasks/lib/finalize_task finds the end of a large
  traceback that way, to keep it out of the record.
- What a list of tasks shows comes before "traceback", where tasks/list_tasks cuts the error off.
- "code" and "reason" contain no escapes. tasks/finish reads a reason up to the next quote.
"""

from __future__ import annotations

import os
import traceback
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any, Final

from coordq.base.json_fields import dump_json
from coordq.errors import CoordqError
from coordq.work.tasks.control_exceptions import ControlException

MESSAGE_MAX: Final = 2_000
TRACEBACK_MAX: Final = 8_192
REASON_MAX: Final = 200
FRAMES_MAX: Final = 60
ORIGIN: Final = "_coordq_origin"
"""The attribute in which a rebuilt error has the stored fields of the original one."""
_PACKAGE_FOLDER: Final = str(Path(__file__).parents[2]) + os.sep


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
    """Returns the "type", "message" and "traceback" of an exception.

    An error of coordq also has its "code". The error of a step has its "step" and "attempt", and
    the traceback of that attempt.
    """
    return {
        "type": type(error).__name__,
        **({"code": _without_escapes(str(error.code))} if isinstance(error, CoordqError) else {}),
        "message": stored_message(message_of(error)),
        "traceback": _valid_unicode(_trace(error)),
        **vars(error).get(ORIGIN, {}),
    }


def stored_message(text: str) -> str:
    """Returns a text as an error may hold it: bounded, and without the running task's secrets."""
    return _valid_unicode(_masked(text))[:MESSAGE_MAX]


def message_of(error: object) -> str:
    """Returns `str(error)`, and never raises."""
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - a broken __str__ must not cost the report
        return "<its message cannot be shown>"


def _masked(text: str) -> str:
    """Masks the running task's secrets. Do so before cutting, which could leave half of one."""
    # A process that only enqueues imports this module, but never gets here.
    from coordq.base.masking import mask_texts
    from coordq.work.tasks.secret_arguments import current_secrets

    return str(mask_texts(text, current_secrets()))


def _valid_unicode(text: str) -> str:
    """Returns the text with question marks in place of halves of surrogate pairs."""
    return text.encode(errors="replace").decode()


def _without_escapes(reason: str) -> str:
    """Returns a reason on one line, without the characters that JSON would escape."""
    text = _valid_unicode(reason)[:REASON_MAX].translate({ord('"'): "'", ord("\\"): "/"})
    return "".join(letter if letter.isprintable() else " " for letter in text)


def _trace(error: BaseException) -> str:
    """Returns the last frames of the user's code, at most 8 KiB; empty for a control exception."""
    if isinstance(error, ControlException) or error.__traceback__ is None:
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
