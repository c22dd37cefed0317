"""Adds or changes a schedule without skipping the runs that were already due."""

from __future__ import annotations

from coordq.engine.call import Call
from coordq.work.schedules import calls, occurrences
from coordq.work.schedules.calls import ScheduleView, due_occurrences_ms
from coordq.work.schedules.model import Schedule


def change_call(
    shard: int, schedule: Schedule, old: ScheduleView | None, *, now_ms: int, paused: bool
) -> Call[int | None]:
    """Builds the call that replaces `old` with `schedule`. Runs that are already due stay due."""
    anchor = anchor_of(schedule, old, now_ms)
    due = still_due(schedule, old, now_ms)
    # After the clock is set back, an occurrence that has already fired can be in the future again.
    # A fixed time such as 09:00 must not fire twice, so search from the last fired occurrence.
    after_ms = now_ms
    if old and schedule.cron and occurrences.has_fixed_times(schedule.cron):
        after_ms = max(now_ms, old.last_ms or 0)
    next_ms = (
        due[0]
        if due
        else occurrences.next_occurrence(schedule, anchor_ms=anchor, after_ms=after_ms)
    )
    return calls.set_schedule(
        shard,
        schedule,
        expected_version=old.version if old else 0,
        expected_next_ms=old.next_ms if old else None,
        anchor_ms=anchor,
        next_ms=None if paused else next_ms,
        paused=paused,
        kept=occurrences.KeptOccurrences(now_ms, due) if due else None,
    )


def still_due(schedule: Schedule, old: ScheduleView | None, now_ms: int) -> tuple[int, ...]:
    """Returns the old schedule's due occurrences, up to the new schedule's end time."""
    due = due_occurrences_ms(old, now_ms) if old else []
    return tuple(due_ms for due_ms in due if schedule.end_ms is None or due_ms < schedule.end_ms)


def anchor_of(schedule: Schedule, old: ScheduleView | None, now_ms: int) -> int:
    """Returns the anchor, the time from which a schedule's intervals are counted.

    The old anchor is kept unless the interval or the start time has changed.
    """
    if schedule.start_ms is not None:
        return schedule.start_ms
    if old is not None:
        has_same_interval = schedule.every_ms == old.schedule.every_ms
        if has_same_interval and old.schedule.start_ms is None:
            return old.anchor_ms
    return now_ms - now_ms % 1000  # occurrences on whole seconds are easier to read
