"""Types of options: durations, sizes, times, pairs, queues with weights."""

from __future__ import annotations

import re
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.durations import parse_duration

_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?)\s*([kmgt]?)(?:i?b)?", re.ASCII | re.IGNORECASE)

WEIGHT_DIGITS_MAX: Final = 5

if TYPE_CHECKING:
    Type = click.ParamType[Any]
else:
    Type = click.ParamType  # in older versions of click it takes no parameter


class Duration(Type):
    """A duration such as 5m; the value is in seconds."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """The duration in seconds."""
        if isinstance(value, int | float):
            return float(value)
        found = parse_duration(str(value))
        if found is None:
            self.fail(f"{value!r} is not a duration: use 90, 90s, 5m, 2h or 1d.", param, ctx)
        return found


class Size(Type):
    """An amount of memory such as 64MB; the value is in bytes."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """The size in bytes."""
        if isinstance(value, int):
            return value
        match = _SIZE.fullmatch(str(value).strip())
        if match is None:
            self.fail(f"{value!r} is not a size: use 1000000, 512KB, 64MB or 1GB.", param, ctx)
        power = " kmgt".index(match.group(2).lower() or " ")
        return int(float(match.group(1)) * 1024**power)


class Timestamp(Type):
    """A date and time, or seconds since 1970.

    has_zone_option: another option names the time zone, so that times without one stay as they are.
    """

    name = "time"

    def __init__(self, *, has_zone_option: bool = False) -> None:
        self._has_zone_option = has_zone_option

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> datetime | float:
        """The time; without a time zone, it is in the one of this machine."""
        if isinstance(value, datetime | int | float):
            return value
        text = str(value).strip()
        if re.fullmatch(r"\d+(\.\d+)?", text, re.ASCII):
            return float(text)
        try:
            time = datetime.fromisoformat(text)
            return time if time.tzinfo or self._has_zone_option else time.astimezone()
        except (ValueError, OverflowError, OSError):
            self.fail(
                f"{value!r} is not a time: use 2026-01-31T18:00, 2026-01-31T18:00:00+01:00 or "
                "seconds since 1970.",
                param,
                ctx,
            )


class Pair(Type):
    """`name=value`; the value is a tuple."""

    name = "name=value"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, str]:
        """The name and the value."""
        if isinstance(value, tuple):
            return value
        name, equals, text = str(value).partition("=")
        if not (name and equals):
            self.fail(f"{value!r} is not of the form name=value.", param, ctx)
        return name, text


class Queues(Type):
    """Queues with weights, such as a,b:3."""

    name = "queues"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[tuple[str, int], ...]:
        """(name, weight) pairs; the default weight is 1."""
        if isinstance(value, tuple):
            return value
        return tuple(self._one(part, param, ctx) for part in str(value).split(",") if part.strip())

    def _one(
        self, part: str, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, int]:
        name, colon, weight = part.strip().rpartition(":")
        if not colon:
            return part.strip(), 1
        if not (weight.isascii() and weight.isdecimal() and len(weight) <= WEIGHT_DIGITS_MAX):
            self.fail(f"{part!r}: the weight after the colon must be a whole number.", param, ctx)
        return name, int(weight)


class DurationList(Type):
    """Durations such as 1s,10s,5m; the values are in seconds."""

    name = "durations"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[float, ...]:
        """The durations in seconds."""
        if isinstance(value, tuple):
            return value
        return tuple(Duration().convert(part, param, ctx) for part in str(value).split(","))


class Descriptors(Type):
    """File descriptors that a process inherits from its spawner, such as 5,7."""

    name = "descriptors"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[int, ...]:
        """The numbers."""
        if isinstance(value, tuple):
            return value
        numbers = str(value).split(",")
        if not all(number.isascii() and number.isdecimal() for number in numbers):
            self.fail(f"{value!r} is not a list of file descriptors: use 5 or 5,7.", param, ctx)
        return tuple(int(number) for number in numbers)


DURATION: Final = Duration()
DURATIONS: Final = DurationList()
SIZE: Final = Size()
TIME: Final = Timestamp()
LOCAL_TIME: Final = Timestamp(has_zone_option=True)
PAIR: Final = Pair()
QUEUES: Final = Queues()
DESCRIPTORS: Final = Descriptors()
