"""Tables and fields for schedules."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Final

from coordq.base.durations import format_duration
from coordq.interfaces.cli.views.table import Cell, Column, Columns, Fields, print_table
from coordq.interfaces.cli.views.tasks import state_cell
from coordq.interfaces.text_format import format_number, format_time, json_text, one_line

if TYPE_CHECKING:
    from coordq.work.schedules.calls import ScheduleRun, ScheduleView

_STYLES: Final = {"paused": "yellow", "unreadable": "bold red", "over": "dim"}
SCHEDULE_COLUMNS: Final[Columns[ScheduleView]] = (
    Column("Schedule", lambda view: view.name),
    Column("Task", lambda view: view.schedule.task, drop=4),
    Column("When", lambda view: view.schedule.describe(), truncate=True),
    Column("Next", lambda view: _local_time(view, view.next_ms) or "-", drop=1),
    Column("Last", lambda view: _local_time(view, view.last_ms) or "-", drop=2),
    Column("Runs", lambda view: view.fired, right=True, drop=5),
    Column("Skipped", lambda view: view.skipped + view.missed_occurrences, right=True, drop=6),
    Column("State", lambda view: Cell(view.state, _STYLES.get(view.state, "")), drop=3),
)


def _local_time(view: ScheduleView, ms: int | None) -> str:
    """A time in the schedule's time zone; "" for None."""
    return "" if ms is None else view.schedule.occurrence_time(ms).isoformat(" ", "seconds")


def schedule_fields(view: ScheduleView, next_runs: Sequence[datetime]) -> Fields:
    """Everything about a schedule except its last runs."""
    schedule = view.schedule
    fields: Fields = [
        ("schedule", view.name),
        ("state", Cell(view.state, _STYLES.get(view.state, ""))),
        ("task", schedule.task),
        ("args", one_line(json_text(schedule.args))),
        ("when", schedule.describe()),
        ("overlap", schedule.overlap),
        ("missed", schedule.missed),
        ("runs", format_number(view.fired)),
        ("skipped", format_number(view.skipped)),
        ("missed runs", format_number(view.missed_occurrences)),
        ("added", format_time(view.added_ms)),
    ]
    optional = {
        "declared by": schedule.declared_by,
        "cron": schedule.cron,
        "options": one_line(json_text(schedule.options)) if schedule.options else "",
        "start": _local_time(view, schedule.start_ms),
        "end": _local_time(view, schedule.end_ms),
        "jitter": format_duration(schedule.jitter_ms) if schedule.jitter_ms else "",
        "last": _local_time(view, view.last_ms),
        "last skipped": one_line(view.note),
    }
    fields += [(name, text) for name, text in optional.items() if text]
    label = "next, if resumed" if view.paused else "next"
    return fields + [(label, one.isoformat(" ", "seconds")) for one in next_runs]


def print_runs(view: ScheduleView) -> None:
    """Print a table of the last runs."""
    columns: Columns[ScheduleRun] = (
        Column("ID", lambda run: run.id),
        Column("Scheduled for", lambda run: _local_time(view, run.slot_ms or None) or "by hand"),
        Column("Enqueued", lambda run: format_time(run.enqueued_ms), drop=1),
        Column("State", lambda run: state_cell(run.state.value if run.state else "gone")),
    )
    print_table(columns, view.runs)
