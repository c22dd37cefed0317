"""Turns an exception into the bounded JSON that a task's record holds."""

from __future__ import annotations

import json
import traceback
from pathlib import Path
from types import FrameType, TracebackType
from typing import Final

from coordq.errors import CoordqError
from coordq.work.tasks.control_exceptions import ControlException

MESSAGE_MAX: Final = 2_000
TRACEBACK_MAX: Final = 8_192
REASON_MAX: Final = 200
FRAMES_MAX: Final = 60
_OURS: Final = str(Path(__file__).parents[2])


class TimedOut(Exception):
    """The run took longer than the task's timeout."""


class TotalTimeoutExceeded(Exception):
    """The task's total timeout has passed."""


class Cancelled(Exception):
    """The task was cancelled while it ran."""


def error_body(error: BaseException, reason: str) -> bytes:
    """Returns an exception as bounded JSON: {"type", "message", "traceback", "reason"}.

    An error of coordq also has its "code".
    """
    body = {
        "type": type(error).__name__,
        **({"code": _plain(str(error.code))} if isinstance(error, CoordqError) else {}),
        "message": _clean(_message(error))[:MESSAGE_MAX],
        "traceback": _clean(_trace(error)),
        "reason": _plain(reason),
    }
    return json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()


def _message(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - a broken __str__ must not cost the report
        return "<its message cannot be shown>"


def _clean(text: str) -> str:
    """Valid Unicode: halves of surrogate pairs become question marks."""
    return text.encode(errors="replace").decode()


def _plain(reason: str) -> str:
    """Returns a reason on one line, without the characters that JSON would escape."""
    text = _clean(reason)[:REASON_MAX].translate({ord('"'): "'", ord("\\"): "/"})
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
    text = "".join(lines)
    return text if len(text) <= TRACEBACK_MAX else _tail(text)


def is_own_frame(frame: FrameType) -> bool:
    """Returns whether a frame runs coordq's code."""
    return frame.f_code.co_filename.startswith(_OURS)


def own_frames(trace: TracebackType) -> TracebackType | None:
    """Returns the traceback without coordq's own frames, which lead to the handler."""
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
