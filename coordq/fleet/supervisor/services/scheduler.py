"""Enqueues the tasks of schedules when they are due.

This service finds due schedules; the script schedules/fire decides, by the clock of Redis. It
compares the occurrence with what was read, so none fires twice. The service keeps no state: a new
leader continues where the last one was.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import ClassVar, Final, NamedTuple

from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError, ReadOnly, RedisUnreachable, StaleEpoch
from coordq.fleet.supervisor.calls import add_leader_events, get_leader
from coordq.fleet.supervisor.election_mode import get_binding
from coordq.fleet.supervisor.leader_service import LeadershipTerm, ShardService
from coordq.work.schedules import calls, occurrences
from coordq.work.schedules.calls import ScheduleView
from coordq.work.schedules.occurrences import MissedOccurrences
from coordq.work.schedules.operations import with_declared_options
from coordq.work.tasks.shards.api import find_room
from coordq.work.tasks.shards.calls import room_for

CHECK_S: Final = 1.0
"""How often to check for a new schedule that is due before all others."""
AT_ONCE: Final = 50
"""Missed occurrences of one schedule that are made up for before the others have their turn."""
WAIT_MIN_S: Final = 0.05
"""The shortest pause while an occurrence waits for a run; it grows with the age of that run."""


class _NextCheck(NamedTuple):
    """When to look at a schedule again."""

    in_s: float
    is_blocked: bool = False
    """The occurrence could not fire, and stays due."""


_BLOCKED: Final = _NextCheck(CHECK_S, is_blocked=True)


class Scheduler(ShardService):
    """Fires schedules when they are due, and makes up for missed occurrences."""

    name: ClassVar[str] = "scheduler"

    def __init__(self) -> None:
        super().__init__()
        self._reported: set[tuple[int, str]] = set()
        """Shards and names of unreadable schedules that are known."""
        self._failures: Counter[str] = Counter()

    def reset(self, term: LeadershipTerm) -> None:
        """Reports unreadable schedules once more."""
        self._reported.clear()

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Fires what is due on a shard. Returns the seconds until something else is."""
        still_due = 0
        pause_s = CHECK_S
        while True:
            # what was fired is not found again: skip only what stays due
            page = await term.run(calls.get_due_schedules(shard, offset=still_due))
            for view in page.schedules:
                check = await self._fire(term, shard, view, page.now_ms)
                if check.is_blocked:
                    still_due += 1
                pause_s = min(pause_s, check.in_s)
            if len(page.schedules) < calls.PAGE:
                if page.next_ms is not None:
                    pause_s = min(pause_s, (page.next_ms - page.now_ms) / 1000)
                return pause_s

    async def _fire(
        self, term: LeadershipTerm, shard: int, view: ScheduleView, now_ms: int
    ) -> _NextCheck:
        """Fires one schedule. Returns when to look at it again."""
        if view.problem:
            await self._report_unreadable(term, shard, view)
            return _BLOCKED
        try:
            view = await with_declared_options(term.engine, view)
            return await self._catch_up(term, shard, view, now_ms)
        except (StaleEpoch, RedisUnreachable):
            raise
        except ReadOnly:  # no new tasks are created; the occurrence stays due
            self.counts["stopped"] += 1
            return _BLOCKED
        except CoordqError as error:  # one schedule must not stop the others
            self._failures[view.name] += 1
            self._record_failure(error, is_news=self._failures[view.name] == 1)
            return _BLOCKED

    async def _catch_up(
        self, term: LeadershipTerm, shard: int, view: ScheduleView, now_ms: int
    ) -> _NextCheck:
        """Fires a schedule's due occurrences in order, until one of them cannot fire."""
        due_ms = view.next_ms or 0
        missed = occurrences.choose_missed(
            view.schedule, anchor_ms=view.anchor_ms, due_ms=due_ms, now_ms=now_ms, kept=view.kept
        )
        for occurrence_ms, next_ms, skipped in _firings(missed):
            call = calls.fire_schedule(
                replace(view, next_ms=due_ms),
                shard=shard,
                epoch=term.epoch or None,
                occurrence_ms=occurrence_ms,
                next_ms=next_ms,
                skipped=skipped,
            )
            outcome = (await term.run(call)).outcome
            if outcome == "full" and term.shards > 1:
                # The queue may have room on other shards.
                request = view.schedule.task_request(occurrence_ms or 0, shard=shard)
                is_full = await find_room(term.engine, room_for([request]))
                if is_full:
                    call = calls.with_full_queue(call)
                outcome = (await term.run(call)).outcome
            self.counts[outcome] += 1
            if outcome in {"full", "changed"}:
                return _BLOCKED
            if outcome == "waiting":
                # It waits for the previous run. If we have just fired that, `view` lacks it.
                has_older_run = view.runs and due_ms == view.next_ms
                run_age_s = (now_ms - view.runs[0].enqueued_ms) / 1000 if has_older_run else 0.0
                return _NextCheck(max(WAIT_MIN_S, run_age_s / 4), is_blocked=True)
            self._failures.pop(view.name, None)
            self.counts["missed"] += skipped
            due_ms = next_ms or 0
        if not due_ms:
            return _NextCheck(CHECK_S)
        return _NextCheck(max(0.0, (due_ms - now_ms) / 1000))

    async def _report_unreadable(
        self, term: LeadershipTerm, shard: int, view: ScheduleView
    ) -> None:
        """Records an event for a schedule that cannot be read, once in each term."""
        if (shard, view.name) in self._reported:
            return
        self.counts["unreadable"] += 1
        detail = f"it cannot be read: {view.problem}. Remove it with `coordq schedule delete`."
        await term.run(
            add_leader_events(shard, term.epoch or None, [("schedule-skipped", view.name, detail)])
        )
        self._reported.add((shard, view.name))


class LeaderlessScheduler:
    """The scheduler as a worker runs it, without an epoch."""

    def __init__(self, engine: AsyncEngine, *, name: str) -> None:
        self._term = LeadershipTerm(engine, name=name, epoch=0)
        self._scheduler = Scheduler()

    async def fire_due(self, shard: int) -> float:
        """Fires what is due, unless a leader does. Returns the seconds until the next check."""
        if not await is_leaderless(self._term.engine, shard):
            return CHECK_S
        return await self._scheduler.run_on_shard(self._term, shard)


async def is_leaderless(engine: AsyncEngine, shard: int) -> bool:
    """Returns whether others may do the leader's timed work on a shard.

    With a consensus store they wait while no majority of the voters is known to answer, because
    the other side of a partition may have a leader that fires the same schedules.
    """
    if (await engine.run(get_leader())).leader is not None:
        return False
    binding = await engine.run(get_binding(shard))
    return binding.has_majority or not binding.store_id


def _firings(missed: MissedOccurrences) -> list[tuple[int | None, int | None, int]]:
    """Returns for each firing its occurrence, the next one, and how many it skips."""
    if not missed.occurrences:
        return [(None, missed.next_ms, missed.skipped)]
    successors = [*missed.occurrences[1:], missed.next_ms]
    firings: list[tuple[int | None, int | None, int]] = []
    skipped = missed.skipped
    for occurrence_ms, next_ms in zip(missed.occurrences[:AT_ONCE], successors, strict=False):
        firings.append((occurrence_ms, next_ms, skipped))
        skipped = 0  # the first firing reports them all
    return firings
