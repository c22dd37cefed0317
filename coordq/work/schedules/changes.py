"""Adds or changes a schedule without skipping the runs that were already due."""

from __future__ import annotations

from typing import Final

from coordq.engine.call import Call
from coordq.work.schedules import calls, occurrences
from coordq.work.schedules.calls import ScheduleView
from coordq.work.schedules.model import Schedule

TIMING: Final = ("every_ms", "start_ms")


def change_call(
    shard: int, made: Schedule, old: ScheduleView | None, *, now_ms: int, paused: bool
) -> Call[int | None]:
    """Returns the call that stores a schedule in place of `old`, whose due occurrences it keeps."""
    anchor = anchor_of(made, old, now_ms)
    due = still_due(made, old, now_ms)
    next_ms = (
        due[0] if due else occurrences.next_occurrence(made, anchor_ms=anchor, after_ms=now_ms)
    )
    return calls.set_schedule(
        shard,
        made,
        expected_version=old.version if old else 0,
        expected_next_ms=old.next_ms if old else None,
        anchor_ms=anchor,
        next_ms=None if paused else next_ms,
        paused=paused,
        kept=occurrences.KeptOccurrences(now_ms, due) if due else None,
    )


def still_due(made: Schedule, old: ScheduleView | None, now_ms: int) -> tuple[int, ...]:
    """The runs of the old schedule that are due now, and lie before the end of the new one."""
    due = old.due_ms(now_ms) if old else []
    return tuple(one for one in due if made.end_ms is None or one < made.end_ms)


def anchor_of(made: Schedule, old: ScheduleView | None, now_ms: int) -> int:
    """Returns the time from which intervals count.

    It stays the same while interval and start do.
    """
    if made.start_ms is not None:
        return made.start_ms
    if old is not None and all(getattr(made, at) == getattr(old.schedule, at) for at in TIMING):
        return old.anchor_ms
    return now_ms - now_ms % 1000  # whole seconds, for those who read slots
