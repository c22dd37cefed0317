"""Parses and formats human-readable durations, such as 250ms, 9.1s, 5m12s and 4d02h."""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from typing import Any, Final

Duration = float | timedelta | str
"""A duration in the public API: seconds, a timedelta, or a string such as "5m" or "1h30m"."""
DURATION_FORMS: Final = 'seconds, a timedelta or a string such as "5m"'
"""Describes the accepted forms of a duration in error messages."""

_NUMBER: Final = r"\d+(?:\.\d+)?"
_PART: Final = re.compile(rf"({_NUMBER})\s*(ms|s|m|h|d|w)", re.ASCII)
_SECONDS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0}
_MS: Final = {"s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_TIMESTAMP_MIN: Final = 10**8
"""The first Unix timestamp with nine digits, which is in 1973."""


def parse_duration(text: str) -> float | None:
    """Parses a string such as "90", "250ms" or "1h30m" into seconds, or None if it is invalid."""
    text = text.strip()
    if re.fullmatch(_NUMBER, text, re.ASCII):
        return float(text)
    if not re.fullmatch(f"(?:{_PART.pattern})+", text, re.ASCII):
        return None
    return sum(float(number) * _SECONDS[unit] for number, unit in _PART.findall(text))


def as_seconds(duration: Any) -> Any:
    """Converts a timedelta or a string such as "5m" to seconds.

    Any other value is returned unchanged, so the caller must validate the result with `is_number`.
    """
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, str) and (seconds := parse_duration(duration)) is not None:
        return seconds
    return duration


def parse_time(text: str) -> datetime:
    """Parses a date with an optional time, in ISO 8601. Raises ValueError."""
    # `fromisoformat` takes any character for the separator, so it would skip a digit of the hour.
    return datetime.fromisoformat(re.sub(r"^(\d{8})(?=\d)", r"\1T", text.strip()))


def is_compact_date(text: str) -> bool:
    """Returns whether a text has the form of 20310301, which could also be a number of seconds."""
    return re.fullmatch(r"(19|20)\d\d[01]\d[0-3]\d", text.strip()) is not None


def looks_like_date(number: float) -> bool:
    """Returns whether a number is more likely a date or a time of day than a Unix timestamp.

    Examples are 930, 20310301 and 203103010930. As timestamps, the first two are in 1970.
    """
    has_year_first = re.fullmatch(r"(19|20)\d{10}(\d\d)?", f"{number:.0f}") is not None
    return 0 < number < _TIMESTAMP_MIN or has_year_first


def format_duration(ms: float) -> str:
    """Formats milliseconds in a way that `parse_duration` reads: 340ms, 9.1s, 5m12s."""
    if ms < 0:
        return "-" + format_duration(-ms)
    if ms < 10:  # noqa: PLR2004 - where a tenth still matters
        return f"{ms:.1f}".removesuffix(".0") + "ms"
    if ms < _MS["s"]:
        return f"{ms:.0f}ms"
    if ms < _MS["m"]:
        return f"{ms / _MS['s']:.1f}".removesuffix(".0") + "s"
    if ms < _MS["h"]:
        return _two_units(ms, "m", "s")
    return _two_units(ms, "h", "m") if ms < _MS["d"] else _two_units(ms, "d", "h")


def _two_units(ms: float, large: str, small: str) -> str:
    whole, rest = divmod(int(ms), _MS[large])
    part = rest // _MS[small]
    return f"{whole}{large}{part:02d}{small}" if part else f"{whole}{large}"
