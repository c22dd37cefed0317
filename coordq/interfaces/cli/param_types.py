"""Types of options: durations, sizes, times, pairs, queues with weights."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.durations import is_compact_date, looks_like_date, parse_duration, parse_time
from coordq.base.ids import as_id

_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?)\s*([kmgt]?)(?:i?b)?", re.ASCII | re.IGNORECASE)
"""Matches a size such as `512`, `64MB` or `1.5 GiB`."""

WEIGHT_DIGITS_MAX: Final = 5

if TYPE_CHECKING:
    Type = click.ParamType[Any]
else:
    Type = click.ParamType  # ParamType is not generic in older versions of Click.


class ParsedType(Type):
    """A Click parameter type defined by a parsing function, which may raise BadParameter."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parses a string. Other values, such as numeric defaults, are returned unchanged."""
        return self._parse(value) if isinstance(value, str) else value


def _duration(text: str) -> float:
    """Returns a duration such as 5m, in seconds."""
    seconds = parse_duration(text)
    if seconds is None:
        raise click.BadParameter(f"{text!r} is not a duration: use 90, 90s, 5m, 2h or 1d.")
    return seconds


def _durations(text: str) -> tuple[float, ...]:
    """Parses a list of durations, such as "1s,10s,5m", into seconds."""
    return tuple(map(_duration, text.split(",")))


def _size(text: str) -> int:
    """Returns an amount of memory such as 64MB, in bytes."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise click.BadParameter(f"{text!r} is not a size: use 1000000, 512KB, 64MB or 1GB.")
    amount, unit = match.groups()
    power = ("", "k", "m", "g", "t").index(unit.lower())
    return int(float(amount) * 1024**power)


def _time(text: str, *, has_zone_option: bool = False) -> datetime | float:
    """Parses a date and time, or seconds since 1970.

    A time without a zone is taken as local time, unless `has_zone_option` says that another
    option names the zone.
    """
    if re.fullmatch(r"\d+(\.\d+)?", text.strip(), re.ASCII) and not looks_like_date(float(text)):
        return float(text)
    try:
        time = parse_time(text)
        return time if time.tzinfo or has_zone_option else time.astimezone()
    except ValueError, OverflowError, OSError:
        raise click.BadParameter(
            f"{text!r} is not a time: use 2026-01-31T18:00, 2026-01-31T18:00:00+01:00 or "
            "seconds since 1970."
        ) from None


def _past_time(text: str) -> datetime | float | timedelta:
    """Parses a point in time, or a duration such as "2h" that means two hours ago.

    Large numbers are seconds since 1970.
    """
    ago_s = None if is_compact_date(text) else parse_duration(text)
    return timedelta(seconds=ago_s) if ago_s is not None and ago_s < 10**9 else _time(text)


def _pair(text: str) -> tuple[str, str]:
    """Returns the name and the value in `name=value`."""
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise click.BadParameter(f"{text!r} is not of the form name=value.")
    return name, value


def _queues(text: str) -> tuple[tuple[str, int | None], ...]:
    """Parses a string such as "a,b:3" into (queue, weight) pairs. A missing weight is None."""
    return tuple(_queue(part) for part in text.split(",") if part.strip())


def _queue(text: str) -> tuple[str, int | None]:
    name, colon, weight = text.strip().rpartition(":")
    if not colon:
        return text.strip(), None
    if not (weight.isascii() and weight.isdecimal() and len(weight) <= WEIGHT_DIGITS_MAX):
        raise click.BadParameter(f"{text!r}: the weight after the colon must be a whole number.")
    return name, int(weight)


def _descriptors(text: str) -> tuple[int, ...]:
    """Parses the file descriptors that a process inherits from its spawner, such as "5,7"."""
    numbers = text.split(",")
    if not all(number.isascii() and number.isdecimal() for number in numbers):
        raise click.BadParameter(f"{text!r} is not a list of file descriptors: use 5 or 5,7.")
    return tuple(int(number) for number in numbers)


DURATION: Final = ParsedType("duration", _duration)
DURATIONS: Final = ParsedType("durations", _durations)
SIZE: Final = ParsedType("size", _size)
TIME: Final = ParsedType("time", _time)
LOCAL_TIME: Final = ParsedType("time", partial(_time, has_zone_option=True))
PAST_TIME: Final = ParsedType("time", _past_time)
ID: Final = ParsedType("id", as_id)
"""The id of a task or a flow, which may be given as its UUID."""
PAIR: Final = ParsedType("name=value", _pair)
QUEUES: Final = ParsedType("queues", _queues)
DESCRIPTORS: Final = ParsedType("descriptors", _descriptors)
