"""Enqueues the tasks of schedules when they are due.

This service finds due schedules, and the script schedules/fire makes the final decision on the
Redis clock. The script uses compare-and-set, so no occurrence fires twice. All progress is stored
in Redis, so a new leader resumes where the previous leader stopped.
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
"""The longest pause between two checks, so that a newly added schedule is noticed in time."""
AT_ONCE: Final = 50
"""How many missed occurrences of one schedule are fired before other schedules get a turn."""
WAIT_MIN_S: Final = 0.05
"""The minimum poll interval while a due schedule waits for its previous run to end."""


class _NextCheck(NamedTuple):
    """When to check a schedule again."""

    in_s: float
    is_blocked: bool = False
    """Whether the schedule's run could not be enqueued and is still due."""


_BLOCKED: Final = _NextCheck(CHECK_S, is_blocked=True)


class Scheduler(ShardService):
    """Fires schedules when they are due, and makes up for missed occurrences."""

    name: ClassVar[str] = "scheduler"

    def __init__(self) -> None:
        super().__init__()
        self._reported: set[tuple[int, str]] = set()
        """The (shard, name) of each unreadable schedule that has already been reported."""
        self._failures: Counter[str] = Counter()

    def reset(self, term: LeadershipTerm) -> None:
        """Allows unreadable schedules to be reported again in the new term."""
        self._reported.clear()

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Fires a shard's due schedules. Returns the seconds until the next check."""
        still_due = 0
        pause_s = CHECK_S
        while True:
            # Fetch the next page of due schedules. Schedules that have fired are no longer in that
            # list, so the offset skips only the schedules that could not fire.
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
        """Fires one schedule, and returns when to check it again."""
        if view.problem:
            await self._report_unreadable(term, shard, view)
            return _BLOCKED
        try:
            view = await with_declared_options(term.engine, view)
            return await self._catch_up(term, shard, view, now_ms)
        except StaleEpoch, RedisUnreachable:
            raise
        # The fleet is read-only and accepts no tasks. Leave the schedule due, so that it is tried
        # again.
        except ReadOnly:
            self.counts["stopped"] += 1
            return _BLOCKED
        except CoordqError as error:  # One failing schedule must not stop the others.
            self._failures[view.name] += 1
            self._record_failure(error, is_news=self._failures[view.name] == 1)
            return _BLOCKED

    async def _catch_up(
        self, term: LeadershipTerm, shard: int, view: ScheduleView, now_ms: int
    ) -> _NextCheck:
        """Enqueues a schedule's due runs in order, and stops at the first that is blocked."""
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
                # The queue is full on this shard. Look for unused capacity on the other shards, and
                # then try again.
                request = view.schedule.task_request(occurrence_ms or 0, shard=shard)
                is_full = await find_room(term.engine, room_for([request]))
                if is_full:
                    call = calls.with_full_queue(call)
                outcome = (await term.run(call)).outcome
            self.counts[outcome] += 1
            if outcome in {"full", "changed"}:
                return _BLOCKED
            if outcome == "waiting":
                # The schedule is waiting for its previous run to end. Check again after a quarter
                # of that run's age, so that long runs are polled less often. If this loop has only
                # just enqueued the run, `view` does not list it yet, so use an age of 0.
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
        """Records an event about an unreadable schedule, at most once per leadership term."""
        if (shard, view.name) in self._reported:
            return
        self.counts["unreadable"] += 1
        detail = f"it cannot be read: {view.problem}. Remove it with `coordq schedule delete`."
        await term.run(
            add_leader_events(shard, term.epoch or None, [("schedule-skipped", view.name, detail)])
        )
        self._reported.add((shard, view.name))


class LeaderlessScheduler:
    """Runs the scheduler in a worker while no supervisor is the leader."""

    def __init__(self, engine: AsyncEngine, *, name: str) -> None:
        self._term = LeadershipTerm(engine, name=name, epoch=0)
        self._scheduler = Scheduler()

    async def fire_due(self, shard: int) -> float:
        """Fires due schedules if there is no leader. Returns the seconds until the next check."""
        if not await is_leaderless(self._term.engine, shard):
            return CHECK_S
        return await self._scheduler.run_on_shard(self._term, shard)


async def is_leaderless(engine: AsyncEngine, shard: int) -> bool:
    """Returns whether workers and spawners may take over the leader's periodic work on a shard.

    Returns True only if there is no leader. With a consensus store, a majority of the store's
    servers must also be reachable. Without that majority, this process may be cut off from a leader
    that is firing the same schedules.
    """
    if (await engine.run(get_leader())).leader is not None:
        return False
    binding = await engine.run(get_binding(shard))
    return binding.has_majority or not binding.store_id


def _firings(missed: MissedOccurrences) -> list[tuple[int | None, int | None, int]]:
    """Returns (run time, next run time, number of skipped runs) for each run to enqueue.

    If all due runs are skipped, there is a single item, whose run time is None.
    """
    if not missed.occurrences:
        return [(None, missed.next_ms, missed.skipped)]
    successors = [*missed.occurrences[1:], missed.next_ms]
    firings: list[tuple[int | None, int | None, int]] = []
    skipped = missed.skipped
    for occurrence_ms, next_ms in zip(missed.occurrences[:AT_ONCE], successors, strict=False):
        firings.append((occurrence_ms, next_ms, skipped))
        skipped = 0  # Only the first firing reports the skipped occurrences.
    return firings
