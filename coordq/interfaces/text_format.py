"""Formats numbers, times and untrusted text for safe, readable display."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime
from typing import Any

from coordq.base.clock import redis_now_ms
from coordq.base.durations import format_duration
from coordq.base.json_fields import plain
from coordq.base.terminal import printable, printable_json
from coordq.base.wording import pluralize


def format_size(amount: float) -> str:
    """Formats a number of bytes, as in "512 B" or "1.5 MiB"."""
    from humanize import naturalsize  # A worker imports this module, but formats no sizes.

    return re.sub("Bytes?", "B", naturalsize(amount, binary=True))


def format_number(amount: float) -> str:
    """Rounds a number and adds thousands separators, as in "12,000"."""
    return f"{amount:,.0f}"


def format_time(ms: int, *, with_ms: bool = False) -> str:
    """Formats a timestamp in the local time zone, as in "2026-01-31 12:00:01+01:00".

    Returns "-" if `ms` is 0.
    """
    if not ms:
        return "-"
    return _local(ms).isoformat(" ", "milliseconds" if with_ms else "seconds")


def format_time_of_day(ms: int) -> str:
    """Formats a timestamp as local time without the date, as in "12:00:01.250"."""
    return _local(ms).strftime("%H:%M:%S.%f")[:-3]


def _local(ms: int) -> datetime:
    return datetime.fromtimestamp(ms / 1000, UTC).astimezone()


def format_age(since_ms: int, now: int | None = None) -> str:
    """Formats the time elapsed since `since_ms`, as in "5m12s". Returns "-" if `since_ms` is 0."""
    if not since_ms:
        return "-"
    return format_duration(max(0, (redis_now_ms() if now is None else now) - since_ms))


def format_whole_seconds(ms: float) -> str:
    """Formats a duration, rounded to whole seconds and to at least one second."""
    return format_duration(max(1000, round(ms, -3)))


def one_line(text: str) -> str:
    """Collapses whitespace into single spaces, and escapes control characters."""
    return printable(" ".join(text.split()))


def json_text(value: Any, *, indent: int | None = None) -> str:
    """Returns a value, or objects with a `to_json`, as a JSON document that is safe to print."""
    separators = None if indent else (",", ":")
    text = json.dumps(
        plain(value), ensure_ascii=False, indent=indent, separators=separators, default=str
    )
    return printable_json(text)


def value_text(value: Any) -> str:
    """Formats a result or argument: a string as it is, and any other value as indented JSON."""
    return printable(value, keep="\n\t") if isinstance(value, str) else json_text(value, indent=2)


def describe_dependents(amount: int) -> str:
    """Returns what a question about a purge says about the dependent tasks, or "" for none."""
    if not amount:
        return ""
    return (
        f" This also cancels up to {pluralize(amount, 'task')} that "
        f"{'depends' if amount == 1 else 'depend'} on them."
    )
