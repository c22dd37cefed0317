"""Recomputes the next occurrences of schedules after Redis's clock has jumped backwards.

The rules match those in `occurrences.py` for the end of daylight saving time: a fixed time occurs
only once, and other schedules keep firing at their usual rate during the repeated period.
"""

from __future__ import annotations

from typing import Final

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import CLOCK
from coordq.engine.data_loss import ClockStep
from coordq.work.schedules import calls
from coordq.work.schedules.calls import ScheduleView
from coordq.work.schedules.occurrences import has_fixed_times, next_occurrence
from coordq.work.schedules.operations import list_on_shard

CRON_WAITS_MS: Final = 300_000
"""If the clock jumps back by less than this, cron schedules wait for it to catch up."""


async def replan(engine: AsyncEngine, shard: int, step: ClockStep) -> None:
    """Moves a shard's next scheduled runs earlier, after the clock has jumped backward.

    This is idempotent.
    """
    views = await list_on_shard(engine, shard)
    now_ms = await engine.now_ms(shard)
    for view in views:
        if plan := new_plan(view, step, now_ms=now_ms):
            anchor_ms, next_ms = plan
            call = calls.set_schedule(
                shard,
                view.schedule,
                expected_version=view.version,
                expected_next_ms=view.next_ms,
                anchor_ms=anchor_ms,
                next_ms=next_ms,
                paused=False,
            )
            # Do not retry on a conflict. The client that changed the schedule meanwhile has already
            # computed its next run from the new clock time.
            await engine.run(call)


def new_plan(view: ScheduleView, step: ClockStep, *, now_ms: int) -> tuple[int, int] | None:
    """Recomputes a schedule's times after the clock has jumped backward.

    Returns the new start time of its intervals (`anchor_ms`) and its next occurrence, or None if no
    change is needed.
    """
    if view.problem or view.next_ms is None:
        return None
    schedule = view.schedule
    back_ms = -step.step_ms
    anchor_ms = view.anchor_ms
    # The clock has jumped back by `back_ms`, so move the next run earlier by at most that much.
    # STEP_MIN_MS is a margin, because the jump cannot be measured exactly.
    after_ms = max(now_ms, view.next_ms - back_ms - CLOCK.STEP_MIN_MS)
    if schedule.every_ms:
        if view.next_ms - now_ms <= schedule.every_ms:
            return None
        intervals_back = back_ms // schedule.every_ms + 1
        # Move the schedule's start time back by whole intervals. Add 1 ms, so that the new run
        # times differ from those that have already fired.
        anchor_ms += 1 - intervals_back * schedule.every_ms
    elif has_fixed_times(schedule.cron) or back_ms < CRON_WAITS_MS:
        after_ms = max(now_ms, view.last_ms or 0)
    next_ms = next_occurrence(schedule, anchor_ms=anchor_ms, after_ms=after_ms)
    if next_ms is None or next_ms >= view.next_ms:
        return None
    return anchor_ms, next_ms
