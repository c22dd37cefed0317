"""Computes the occurrences of a schedule: the times at which its task is enqueued.

The cronsim library evaluates cron expressions here without a time zone. This module handles clock
changes, such as daylight saving time, by two rules:

- An expression such as `30 2 * * *` has "fixed times", because neither its minute nor its hour
  begins with `*`. It fires exactly once for each time that it names. If the clock skips that time,
  it fires right after the jump. If the clock repeats that time, it fires only the first time.
- Any other expression, such as `*/15 * * * *`, follows the clock. Skipped times do not fire, and
  repeated times fire twice, so the intervals stay equal.

Times are milliseconds since 1970, except that names ending in `_s` are seconds.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import takewhile
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo, available_timezones

from cronsim import CronSim, CronSimError
from cronsim.cronsim import Field

from coordq.base.wording import closest
from coordq.errors import InvalidInput

if TYPE_CHECKING:
    from coordq.work.schedules.model import Schedule

MISSED_MAX: Final = 1000
"""The maximum number of missed occurrences to consider. Older occurrences are ignored."""
ON_TIME_MS: Final = 60_000
"""An occurrence counts as missed once it is this late.

This is longer than a leader failover takes, so a failover does not cause missed runs.
"""
CRON_MAX: Final = 200
DAY_S: Final = 86_400
ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
FIELDS: Final = {
    "minute": "0-59",
    "hour": "0-23",
    "day-of-month": "1-31, L (the last) or LW (the last weekday)",
    "month": "1-12 or jan-dec",
    "day-of-week": "0-7 or sun-sat (0 and 7 are sun), 5#2 (the 2nd fri) or 5L (the last)",
}
_STEP_RULES: Final = {
    "minute": (Field.MINUTE, 60),
    "hour": (Field.HOUR, 24),
    "day-of-month": (Field.DAY, None),
    "month": (Field.MONTH, 12),
    "day-of-week": (Field.DOW, 7),
}
"""For each cron field, its parser and its period, such as 60 for the minutes of an hour.

The number after a `/` may equal the period, as in `*/60`.
"""
_TIME_ZONE: Final = re.compile(r"TZ=|^(\S+ ){5}(?!(?i:sun|mon|tue|wed|thu|fri|sat))[A-Za-z]{2}\S*$")
"""Matches `CRON_TZ=Japan 5 0 * * *`, and a sixth field that is a word but not a day."""
_DAYS_NOT_IN_EVERY_MONTH: Final = (30, 31)
_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - what a clock shows, in any zone


def check_cron(text: object) -> str:
    """Validates and normalizes a cron expression, expanding an alias such as @daily.

    Raises:
        InvalidInput: If the expression is not valid, or never matches (`invalid-schedule`).
    """
    if not isinstance(text, str) or not text.strip() or len(text) > CRON_MAX:
        raise _bad_cron(
            text, f'give five fields, such as "0 9 * * mon-fri", {CRON_MAX} characters at most'
        )
    expression = " ".join(text.split())
    if _TIME_ZONE.search(expression):
        raise _bad_cron(text, 'give the time zone as an option, such as tz="Europe/Berlin"')
    if expression.startswith("@"):
        if expression.lower() not in ALIASES:
            raise _bad_cron(text, f"use one of {', '.join(ALIASES)}")
        expression = ALIASES[expression.lower()]
    count = len(expression.split())
    if count != len(FIELDS):
        seconds = "; for seconds use `every`" if count == len(FIELDS) + 1 else ""
        raise _bad_cron(
            text, f"it has {count} fields; five are needed: {' '.join(FIELDS)}{seconds}"
        )
    try:
        first = next(CronSim(expression, datetime(2000, 1, 1)), None)  # noqa: DTZ001
    except CronSimError as error:
        raise _bad_field(text, expression, str(error)) from error
    if first is None:
        raise _bad_cron(text, "no date in fifty years matches it")
    _check_steps(text, expression)
    return expression


def explain_cron(expression: str) -> str:
    """Describes a valid cron expression, such as "At 09:00 on Monday through Friday"."""
    return CronSim(expression, datetime(2000, 1, 1)).explain()  # noqa: DTZ001 - only for its text


def _check_steps(text: str, expression: str) -> None:
    for field, part in zip(FIELDS, expression.upper().split(), strict=True):
        for term in part.split(","):
            if _has_unusable_step(field, term):
                raise _bad_cron(
                    text,
                    f"the step of the {field} {term!r} is larger than its range, and cron does "
                    "not count beyond that. For an interval use `every`, such as 90m",
                )


def _has_unusable_step(field: str, term: str) -> bool:
    """Returns whether a cron term's step exceeds its range, like `*/90` for minutes."""
    step = int(term.partition("/")[2] or 1)
    parser, period = _STEP_RULES[field]
    return step not in {1, period} and len(parser.parse(term)) == 1


def _bad_field(text: object, expression: str, problem: str) -> InvalidInput:
    field = problem.removeprefix("Bad ")
    if field not in FIELDS:
        return _bad_cron(text, problem)
    part = expression.split()[list(FIELDS).index(field)]
    if field == "day-of-month" and part.isdecimal() and int(part) in _DAYS_NOT_IN_EVERY_MONTH:
        return _bad_cron(text, f"no month that it names has a day {part}")
    if field == "day-of-week" and "-sun" in part.lower():
        ending_in_7 = part.lower().replace("-sun", "-7")
        return _bad_cron(text, f"sun is day 0, so it cannot end a range: write {ending_in_7}")
    return _bad_cron(
        text,
        f"the {field} {part!r} is not possible: use {FIELDS[field]}; lists, ranges from low to "
        "high and steps are written 1,2 1-5 */2",
    )


def _bad_cron(text: object, reason: str) -> InvalidInput:
    return InvalidInput(f"cron={text!r:.80}: {reason}.", code="invalid-schedule", field="cron")


@lru_cache(maxsize=256)
def time_zone(name: str) -> ZoneInfo:
    """Returns the time zone with the given name.

    Raises:
        InvalidInput: If there is no such zone (`invalid-schedule`). The message suggests a similar
            name.
    """
    try:
        return ZoneInfo(name)
    except Exception as error:
        by_lower = {zone.lower(): zone for zone in sorted(available_timezones())}
        lower = name.lower().replace(" ", "_")
        city = next((zone for zone in by_lower if zone.endswith(f"/{lower}")), None)
        near = city or closest(lower, by_lower)
        hint = (
            f"did you mean {by_lower[near]!r}?" if near else "use a name such as 'Europe/Berlin'."
        )
        raise InvalidInput(
            f"There is no time zone {name!r:.60}: {hint}", code="invalid-schedule", field="tz"
        ) from error


# -- Evaluating cron expressions in a time zone ----------------------------------------------------


def has_fixed_times(expression: str) -> bool:
    """Returns whether a cron expression fires at fixed times of day.

    That means that neither its minute nor its hour begins with `*`. For example, "0 9 * * *" has
    fixed times, but "*/5 9 * * *" does not.
    """
    minute, hour, *_ = expression.split()
    return not minute.startswith("*") and not hour.startswith("*")


def next_cron(expression: str, tz: ZoneInfo, after_ms: int) -> int | None:
    """Returns the first occurrence of a cron expression after a time, if there is one."""
    search = _next_fixed if has_fixed_times(expression) else _next_by_clock
    next_s = search(expression, tz, after_ms // 1000)
    return None if next_s is None else next_s * 1000


def _next_fixed(expression: str, tz: ZoneInfo, after_s: int) -> int | None:
    """Returns the next Unix time of a cron expression that has a fixed hour and minute.

    The module docstring says how changes to and from daylight saving time are handled.
    """
    start = _clock_time(after_s, _offset_s(after_s, tz))
    for minute in CronSim(expression, start):
        next_s = _first_shown_s(minute, tz)
        # Skip a match that is in the past. For example, when the clock repeats an hour, 02:30 comes
        # twice. Only the first 02:30 counts, and that one may already have passed.
        if next_s > after_s:
            return next_s
    return None


def _next_by_clock(expression: str, tz: ZoneInfo, after_s: int) -> int | None:
    """Returns the next Unix time of a cron expression whose hour or minute starts with `*`.

    The search assumes a constant UTC offset. If the offset changes before the match, the search
    restarts from that change.
    """
    since = after_s + 1
    while True:
        offset = _offset_s(since, tz)
        minute = next(CronSim(expression, _clock_time(since - 1, offset)), None)
        if minute is None:
            return None
        next_s = round((minute - _EPOCH).total_seconds()) - offset
        change = _next_offset_change(since, next_s, tz)
        if change is None:
            return next_s
        since = change


def _first_shown_s(minute: datetime, tz: ZoneInfo) -> int:
    """Converts a local time in the zone `tz` to Unix time.

    Daylight saving time can repeat or skip a local time. For a repeated time, this returns the
    first occurrence. For a skipped time, it returns the moment at which the clock jumps.
    """
    before = round(minute.replace(tzinfo=tz, fold=0).timestamp())
    if _clock_time(before, _offset_s(before, tz)) == minute:
        return before
    # The clock skips this minute, as when daylight saving time starts. fold=0 and fold=1 then give
    # timestamps on either side of the jump, so search between them.
    after = round(minute.replace(tzinfo=tz, fold=1).timestamp())
    return _next_offset_change(min(before, after), max(before, after), tz) or before


def _next_offset_change(since_s: int, until_s: int, tz: ZoneInfo) -> int | None:
    """Returns the first second in (`since_s`, `until_s`] when the UTC offset changes, or None.

    The search advances a day at a time, and bisects the day in which the offset changes.
    """
    offset = _offset_s(since_s, tz)
    low = since_s
    while low < until_s:
        high = min(low + DAY_S, until_s)
        if _offset_s(high, tz) != offset:
            seconds = range(low, high)
            return low + bisect_left(seconds, x=True, key=lambda at: _offset_s(at, tz) != offset)
        low = high
    return None


def _offset_s(at_s: int, tz: ZoneInfo) -> int:
    offset = datetime.fromtimestamp(at_s, tz).utcoffset()
    return 0 if offset is None else round(offset.total_seconds())


def _clock_time(at_s: int, offset_s: int) -> datetime:
    """Converts a timestamp to a naive local time with the given UTC offset."""
    return _EPOCH + timedelta(seconds=at_s + offset_s)


# -- Computing a schedule's occurrences ------------------------------------------------------------


def next_occurrence(schedule: Schedule, *, anchor_ms: int, after_ms: int) -> int | None:
    """Returns the first occurrence after a time, or None if there are no more.

    Args:
        anchor_ms: The time from which intervals are counted. See `changes.anchor_of`.
    """
    if schedule.start_ms is not None:
        after_ms = max(after_ms, schedule.start_ms - 1)
    if schedule.every_ms:
        intervals = max(0, (after_ms - anchor_ms) // schedule.every_ms + 1)
        next_ms: int | None = anchor_ms + intervals * schedule.every_ms
    else:
        next_ms = next_cron(schedule.cron, time_zone(schedule.tz), after_ms)
    if next_ms is None:
        return None
    has_ended = schedule.end_ms is not None and next_ms >= schedule.end_ms
    return None if has_ended else next_ms


def occurrences_after(schedule: Schedule, *, anchor_ms: int, after_ms: int) -> Iterator[int]:
    """Yields all occurrences after a time."""
    next_ms = next_occurrence(schedule, anchor_ms=anchor_ms, after_ms=after_ms)
    while next_ms is not None:
        yield next_ms
        next_ms = next_occurrence(schedule, anchor_ms=anchor_ms, after_ms=next_ms)


@dataclass(frozen=True, slots=True)
class MissedOccurrences:
    """The decision about which of a schedule's due occurrences to enqueue."""

    occurrences: tuple[int, ...]
    """The occurrences to enqueue, oldest first."""
    skipped: int
    """How many occurrences the schedule's `missed` policy drops."""
    next_ms: int | None
    """The first future occurrence, or None if the schedule has ended."""


@dataclass(frozen=True, slots=True)
class KeptOccurrences:
    """The occurrences that were due when a schedule was last replaced, paused or resumed."""

    changed_ms: int
    """When the schedule was changed. Its current definition applies only after this time."""
    occurrences: tuple[int, ...]


def due_occurrences(
    schedule: Schedule, *, anchor_ms: int, due_ms: int, now_ms: int, kept: KeptOccurrences | None
) -> list[int]:
    """Returns the latest thousand occurrences from `due_ms` until now, oldest first."""
    due = [due_ms]
    after_ms = due_ms
    if kept is not None:
        due += [kept_ms for kept_ms in kept.occurrences if kept_ms > due_ms]
        after_ms = max(due_ms, kept.changed_ms)
    due += _latest_occurrences(schedule, anchor_ms, after_ms, now_ms)
    return due[-MISSED_MAX:]


def choose_missed(
    schedule: Schedule,
    *,
    anchor_ms: int,
    due_ms: int,
    now_ms: int,
    kept: KeptOccurrences | None = None,
) -> MissedOccurrences:
    """Chooses which of the occurrences from `due_ms` until now are enqueued.

    That depends on `schedule.missed`:

    - `skip` chooses the latest, if it is at most a minute late.
    - `one` chooses the latest, however late it is.
    - `all` chooses each of the latest thousand.
    """
    next_ms = next_occurrence(schedule, anchor_ms=anchor_ms, after_ms=now_ms)
    missed = due_occurrences(schedule, anchor_ms=anchor_ms, due_ms=due_ms, now_ms=now_ms, kept=kept)
    chosen = missed if schedule.missed == "all" else missed[-1:]
    if schedule.missed == "skip" and now_ms - missed[-1] > ON_TIME_MS:
        chosen = []
    return MissedOccurrences(tuple(chosen), len(missed) - len(chosen), next_ms)


def _latest_occurrences(
    schedule: Schedule, anchor_ms: int, after_ms: int, until_ms: int
) -> list[int]:
    """Returns the last MISSED_MAX occurrences after `after_ms`, up to `until_ms`.

    After a long outage, listing every occurrence would be slow. So the search starts with a short
    period before `until_ms`, and widens that period until it has found enough.
    """
    span_ms = MISSED_MAX * (schedule.every_ms or 60_000)
    while True:
        since = max(after_ms, until_ms - span_ms)
        following = occurrences_after(schedule, anchor_ms=anchor_ms, after_ms=since)
        latest = deque(takewhile(lambda at_ms: at_ms <= until_ms, following), maxlen=MISSED_MAX)
        if since == after_ms or len(latest) == MISSED_MAX:
            return list(latest)
        span_ms *= 4
