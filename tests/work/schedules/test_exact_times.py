"""Decisions about schedules at the very millisecond at which they change."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordq.work.schedules.calls import ScheduleView, due_occurrences_ms
from coordq.work.schedules.changes import anchor_of, still_due
from coordq.work.schedules.model import make_schedule
from coordq.work.schedules.occurrences import choose_missed

HOUR_MS = 3_600_000
HOURLY = make_schedule("hourly", "report", every="1h", missed="skip")
STORED = ScheduleView(HOURLY, next_ms=HOUR_MS)


def test_an_occurrence_is_due_from_its_own_millisecond() -> None:
    """A change at that moment would otherwise lose the run."""
    assert due_occurrences_ms(STORED, HOUR_MS - 1) == []
    assert due_occurrences_ms(STORED, HOUR_MS) == [HOUR_MS]
    assert due_occurrences_ms(STORED, 2 * HOUR_MS) == [HOUR_MS, 2 * HOUR_MS]


@pytest.mark.parametrize(("late_ms", "skipped"), [(60_000, 0), (60_001, 1)])
def test_an_occurrence_is_missed_after_a_minute(late_ms: int, skipped: int) -> None:
    """A change of leaders must not cost a run."""
    chosen = choose_missed(HOURLY, anchor_ms=0, due_ms=HOUR_MS, now_ms=HOUR_MS + late_ms)
    assert chosen.skipped == skipped


def test_a_due_run_at_the_new_end_is_dropped() -> None:
    """The end is exclusive, also for runs of the schedule that was replaced."""
    shortened = replace(HOURLY, end_ms=2 * HOUR_MS)
    assert still_due(shortened, STORED, 3 * HOUR_MS) == (HOUR_MS,)


def test_only_a_new_interval_or_start_moves_the_anchor() -> None:
    """Frequent deployments with new arguments must not put a run off for ever."""
    assert anchor_of(replace(HOURLY, args={"a": 1}), STORED, 5678) == 0
    assert anchor_of(replace(HOURLY, every_ms=1000), STORED, 5678) == 5000
    with_start = replace(HOURLY, start_ms=0)
    assert anchor_of(with_start, None, 5678) == 0
    assert anchor_of(HOURLY, ScheduleView(with_start), 5678) == 5000
