"""A schedule: a task with its options, and when it is enqueued."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final
from zlib import crc32
from zoneinfo import ZoneInfo

from coordq.base.durations import Duration, as_seconds, format_duration, looks_like_date
from coordq.base.ids import new_id
from coordq.base.json_fields import JSONFields, read_json
from coordq.base.names import check_name
from coordq.base.number_validation import is_number
from coordq.base.wording import did_you_mean
from coordq.errors import InvalidInput
from coordq.work.schedules.occurrences import check_cron, explain_cron, time_zone
from coordq.work.tasks.calls.enqueue import TaskRequest
from coordq.work.tasks.options.model import (
    DEFAULTS,
    make_template,
    options_from_json,
    options_to_json,
    template_of_call,
    without_unset,
)
from coordq.work.tasks.options.spec import write_spec
from coordq.work.tasks.options.table import NOT_IN_SCHEDULES
from coordq.work.tasks.options.values import DURATION_MAX_S
from coordq.work.values.payload import dump_args
from coordq.work.values.secret_arguments import reveal

OVERLAP: Final = ("skip", "queue", "cancel-oldest")
MISSED: Final = ("skip", "one", "all")
SHORTEST_S: Final = 1.0
_LATEST_TIME_S: Final = 2**33


@dataclass(frozen=True, slots=True)
class Schedule(JSONFields):
    """The definition of a schedule. Use `make_schedule` to create and validate one."""

    name: str
    task: str
    args: Mapping[str, Any]
    options: Mapping[str, Any]
    """The task options as plain JSON, with durations in seconds and the backoff as a string."""
    every_ms: int = 0
    """The interval between occurrences. 0 means that `cron` is used instead."""
    cron: str = ""
    tz: str = "UTC"
    """The time zone of `cron`, and of the times that are shown."""
    overlap: str = "skip"
    """What to do if an earlier run has not ended.

    `skip` drops the occurrence, `queue` enqueues it anyway, and `cancel-oldest` cancels the earlier
    run.
    """
    missed: str = "one"
    """Which occurrences to enqueue after downtime: none (skip), the latest (one), or all.

    At most 1,000 are enqueued.
    """
    start_ms: int | None = None
    """The earliest time for an occurrence. Intervals are counted from this time."""
    end_ms: int | None = None
    """The time at which the schedule ends. All occurrences are before this time."""
    jitter_ms: int = 0
    """The maximum delay between a run's scheduled time and its start.

    The actual delay is derived from the schedule name and the scheduled time.
    """
    declared_by: str = ""
    """The agent that declares the schedule with `schedule=`, or "" if a client added it."""

    def to_text(self) -> str:
        """Returns the JSON to store. Keys are sorted, so equal schedules give equal strings."""
        fields = {key: value for key, value in self.to_json().items() if key != "name"}
        if not self.declared_by:
            del fields["declared_by"]
        return json.dumps(fields, sort_keys=True, separators=(",", ":"))

    def describe(self) -> str:
        """Describes the timing, such as "every 5m" or "At 09:00 on Monday, Europe/Berlin"."""
        if self.every_ms:
            return f"every {format_duration(self.every_ms)}"
        return f"{explain_cron(self.cron)}, {self.tz}" if self.cron else "?"

    def occurrence_time(self, occurrence_ms: int) -> datetime:
        """Returns an occurrence as a datetime in the schedule's time zone."""
        return datetime.fromtimestamp(occurrence_ms / 1000, time_zone(self.tz))

    def format_occurrence(self, occurrence_ms: int) -> str:
        """Returns an occurrence as text, such as 2026-03-29T09:00:00+02:00."""
        return self.occurrence_time(occurrence_ms).isoformat(timespec="seconds")

    def jitter_of(self, occurrence_ms: int) -> int:
        """Returns by how many milliseconds the jitter delays an occurrence; 0 for a manual run."""
        # A hash instead of a random number, so that every leader computes the same delay.
        checksum = crc32(f"{self.name}@{occurrence_ms}".encode())
        return self.jitter_ms * checksum // 2**32 if occurrence_ms else 0

    def task_request(self, occurrence_ms: int, *, shard: int) -> TaskRequest:
        """Builds the task request for an occurrence. Pass 0 for a manually triggered run."""
        task_template = template_of_call(self.task, options_from_json(self.options))
        spec = replace(task_template.spec, schedule=self.name, occurrence_ms=occurrence_ms)
        delay_ms = int(task_template.delay) + self.jitter_of(occurrence_ms)
        task_template = replace(
            task_template,
            spec=spec,
            spec_line=write_spec(spec),
            delay=f"@{occurrence_ms + delay_ms}" if delay_ms and occurrence_ms else str(delay_ms),
        )
        return TaskRequest(new_id(shard), task_template, dump_args(self.task, self.args))


def make_schedule(
    name: str,
    task: str,
    args: Mapping[str, Any] | None = None,
    *,
    every: Duration | None = None,
    cron: str | None = None,
    tz: str | ZoneInfo = "UTC",
    overlap: str = "skip",
    missed: str = "one",
    start: datetime | float | None = None,
    end: datetime | float | None = None,
    jitter: Duration = 0,
    options: Mapping[str, Any] | None = None,
) -> Schedule:
    """Validates the arguments and returns a `Schedule`. See that class for their meaning.

    `every` and `jitter` are seconds, timedeltas or strings such as "5m". `start` and `end` are
    seconds since 1970, or datetimes, which are in `tz` if they have no time zone.

    Raises:
        InvalidInput: If the schedule, a name, an option or an argument is not valid.
        PayloadTooLarge: If the arguments are too large.
    """
    check_name("schedule", name)
    if every is None and cron is None:
        raise _invalid("every", "A schedule needs either every= or cron=.")
    if every is not None and cron is not None:
        raise _invalid("every", "every= and cron= exclude each other: use one.")
    tz = tz.key if isinstance(tz, ZoneInfo) else tz
    if not isinstance(tz, str) or not tz:
        raise _invalid("tz", f"tz={tz!r}: use a name such as 'Europe/Berlin'.")
    time_zone(tz)  # raises if there is no such zone
    args, options = reveal(args, options or {})
    schedule = Schedule(
        name=name,
        task=check_name("task", task),
        args=read_json(dump_args(task, args)),
        options=_options_to_json(task, dict(without_unset(options or {}))),
        every_ms=0 if every is None else _to_ms("every", every, least_s=SHORTEST_S),
        cron="" if cron is None else check_cron(cron),
        tz=tz,
        overlap=_check_choice("overlap", overlap, OVERLAP),
        missed=_check_choice("missed", missed, MISSED),
        start_ms=_time_to_ms("start", start, tz),
        end_ms=_time_to_ms("end", end, tz),
        jitter_ms=_to_ms("jitter", jitter, least_s=0),
    )
    _check_schedule(schedule)
    return schedule


def read_schedule(name: str, text: bytes | str) -> Schedule:
    """Parses the JSON written by `Schedule.to_text`. Raises ValueError for any other data."""
    stored = read_json(text)
    if not isinstance(stored, dict):
        raise ValueError("it is not a JSON object")  # noqa: TRY004 - one kind of error is enough
    fields: dict[str, Any] = {key: stored.get(key) for key in Schedule.__slots__ if key != "name"}
    unknown = [key for key in stored if key not in fields]
    if unknown:
        raise ValueError(f"it has unknown fields: {', '.join(unknown)}")
    if None in (fields["task"], fields["every_ms"], fields["jitter_ms"]):
        raise ValueError("required fields are missing")
    schedule = make_schedule(
        name,
        fields["task"],
        fields["args"],
        every=fields["every_ms"] / 1000 or None,
        cron=fields["cron"] or None,
        tz=fields["tz"],
        overlap=fields["overlap"],
        missed=fields["missed"],
        start=_to_seconds(fields["start_ms"]),
        end=_to_seconds(fields["end_ms"]),
        jitter=fields["jitter_ms"] / 1000,
        options=fields["options"],
    )
    agent = fields["declared_by"]
    return replace(schedule, declared_by=check_name("agent", agent)) if agent else schedule


def inherited_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a task's options without the options that schedules do not support."""
    return {
        name: value
        for name, value in options.items()
        if name not in NOT_IN_SCHEDULES and (name, value) != ("on_full", "shed")
    }


def _to_seconds(ms: int | None) -> float | None:
    return None if ms is None else ms / 1000


# -- Validating schedules --------------------------------------------------------------------------


def _check_choice(field: str, value: object, allowed: tuple[str, ...]) -> str:
    if isinstance(value, str) and value in allowed:
        return value
    hint = did_you_mean(value, allowed) or "."
    raise _invalid(field, f"{field}={value!r:.60}: use {', '.join(allowed)}{hint}")


def _to_ms(field: str, value: object, *, least_s: float) -> int:
    value = as_seconds(value)
    if not is_number(value):
        raise _invalid(
            field, f'{field}={value!r:.60} is not a number: use "5m", seconds or a timedelta.'
        )
    if not least_s <= value <= DURATION_MAX_S:  # This form also rejects NaN.
        raise _invalid(
            field,
            f"{field}={value!r:.60}: use seconds, from {least_s:g} to {DURATION_MAX_S:.0f} "
            "(ten years).",
        )
    return round(value * 1000)


def _time_to_ms(field: str, value: object, tz: str) -> int | None:
    if value is None:
        return None
    is_digits = is_number(value, 0, _LATEST_TIME_S) and looks_like_date(value)
    if isinstance(value, datetime):
        try:
            aware = value if value.tzinfo else value.replace(tzinfo=time_zone(tz))
            value = aware.timestamp()
        except OverflowError, ValueError:
            value = -1  # Rejected by the range check below.
    if is_digits or not is_number(value, 0, _LATEST_TIME_S):
        raise _invalid(field, f"{field}={value!r:.60}: use a datetime, or seconds since 1970.")
    return round(value * 1000)


def _check_schedule(schedule: Schedule) -> None:
    if schedule.end_ms is not None and schedule.end_ms <= (schedule.start_ms or 0):
        raise _invalid("end", "end must be after start.")
    if schedule.every_ms and schedule.jitter_ms >= schedule.every_ms:
        raise _invalid(
            "jitter",
            f"jitter={schedule.jitter_ms / 1000:g} must be less than "
            f"every={schedule.every_ms / 1000:g}, or runs would overtake each other.",
        )


def _options_to_json(task: str, options: dict[str, Any]) -> dict[str, Any]:
    """Returns the options as JSON. Raises InvalidInput (invalid-schedule), InvalidOption."""
    for option, reason in NOT_IN_SCHEDULES.items():
        if option in options:
            raise _invalid(option, f"The option {option!r} cannot be used in a schedule: {reason}.")
    if options.get("on_full") == "shed":
        raise _invalid(
            "on_full", 'on_full="shed" cannot be used in a schedule: use wait, reject or force.'
        )
    checked = DEFAULTS.merge(**options_from_json(options))
    make_template(task, checked)
    return options_to_json({name: getattr(checked, name) for name in options})


def _invalid(field: str, message: str) -> InvalidInput:
    return InvalidInput(message, code="invalid-schedule", field=field)
