"""Enqueues the tasks of schedules when they are due.

This service finds due schedules; the script schedules/fire decides, by the clock of Redis. It
compares the occurrence with what was read, so none fires twice. The service keeps no state: a new
leader continues where the last one was.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import ClassVar, Final, NamedTuple

from coordq.errors import CoordqError, ReadOnly, RedisUnreachable, StaleEpoch
from coordq.fleet.supervisor.calls import add_leader_events
from coordq.fleet.supervisor.leader_service import LeadershipTerm, ShardService
from coordq.work.schedules import calls, occurrences
from coordq.work.schedules.calls import SchedulePage, ScheduleView
from coordq.work.schedules.occurrences import MissedOccurrences
from coordq.work.tasks.shards.api import find_room

CHECK_S: Final = 1.0
"""How often to check for a new schedule that is due before all others."""
AT_ONCE: Final = 50
"""Missed occurrences of one schedule that are made up for before the others have their turn."""
WAIT_MIN_S: Final = 0.05
"""The shortest pause while an occurrence waits for a run; it grows with the age of that run."""


class _NextCheck(NamedTuple):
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
        """Report unreadable schedules once more."""
        self._reported.clear()

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Fire what is due on a shard; returns the seconds until something else is."""
        still_due = 0
        pause_s = CHECK_S
        while True:
            # what was fired is not found again: skip only what stays due
            seen = await term.run(calls.get_due_schedules(shard, offset=still_due))
            for view in seen.schedules:
                check = await self._fire(term, shard, view, seen.now_ms)
                still_due += check.is_blocked
                pause_s = min(pause_s, check.in_s)
            if len(seen.schedules) < calls.PAGE:
                return min(pause_s, _until_next(seen))

    async def _fire(
        self, term: LeadershipTerm, shard: int, view: ScheduleView, now_ms: int
    ) -> _NextCheck:
        """Fire one schedule; returns when to look at it again."""
        if view.problem:
            await self._report_unreadable(term, shard, view)
            return _BLOCKED
        try:
            return await self._catch_up(term, shard, view, now_ms)
        except (StaleEpoch, RedisUnreachable):
            raise
        except ReadOnly:  # no new tasks are created; the occurrence stays due
            self.counts["stopped"] += 1
            return _BLOCKED
        except CoordqError as error:  # one schedule must not stop the others
            self._failures[view.name] += 1
            self._record_failure(error, self._failures[view.name])
            return _BLOCKED

    async def _catch_up(
        self, term: LeadershipTerm, shard: int, view: ScheduleView, now_ms: int
    ) -> _NextCheck:
        due_ms = view.next_ms or 0
        found = occurrences.choose_missed(
            view.schedule, anchor_ms=view.anchor_ms, due_ms=due_ms, now_ms=now_ms, kept=view.kept
        )
        for slot_ms, next_ms, passed in _steps(found):
            call = calls.fire_schedule(
                replace(view, next_ms=due_ms),
                shard=shard,
                epoch=term.epoch or None,
                occurrence_ms=slot_ms,
                next_ms=next_ms,
                skipped=passed,
            )
            outcome = (await term.run(call)).outcome
            if outcome == "full" and term.shards > 1:
                request = view.schedule.task_request(slot_ms or 0, shard=shard)
                is_full = await find_room(term.engine, [request])
                outcome = (await term.run(calls.with_full_queue(call) if is_full else call)).outcome
            self.counts[outcome] += 1
            if outcome in {"full", "changed"}:
                return _BLOCKED
            if outcome == "waiting":
                since_ms = (
                    view.runs[0].enqueued_ms if view.runs and due_ms == view.next_ms else now_ms
                )
                return _NextCheck(max(WAIT_MIN_S, (now_ms - since_ms) / 1000 / 4), is_blocked=True)
            self._failures.pop(view.name, None)
            self.counts["missed"] += passed
            due_ms = next_ms or 0
        return _NextCheck(max(0.0, (due_ms - now_ms) / 1000) if due_ms else CHECK_S)

    async def _report_unreadable(
        self, term: LeadershipTerm, shard: int, view: ScheduleView
    ) -> None:
        if (shard, view.name) in self._reported:
            return
        self.counts["unreadable"] += 1
        detail = f"it cannot be read: {view.problem}. Remove it with `coordq schedule delete`."
        await term.run(
            add_leader_events(shard, term.epoch or None, [("schedule-skipped", view.name, detail)])
        )
        self._reported.add((shard, view.name))


def _steps(found: MissedOccurrences) -> list[tuple[int | None, int | None, int]]:
    """What to fire, in order: the occurrence, the next one, and how many are skipped before."""
    if not found.occurrences:
        return [(None, found.next_ms, found.skipped)]
    after = [*found.occurrences[1:], found.next_ms]
    passed = [found.skipped, *(0 for _ in found.occurrences[1:])]
    occurrences_: list[int | None] = list(found.occurrences)
    return list(zip(occurrences_, after, passed, strict=True))[:AT_ONCE]


def _until_next(seen: SchedulePage) -> float:
    return CHECK_S if seen.next_ms is None else (seen.next_ms - seen.now_ms) / 1000
