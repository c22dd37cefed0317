"""Checks limits, by two independent sources. No I/O.

The event streams say who held a permit. A task holds one from its event `running` to the event that
ends its claim for good. A task that crashed or whose lease expired keeps its permit, even while it
waits to run again. The tasks that hold a permit of one name may never exceed the limit.

The handlers' journals say what really ran. If a claim ended by its own finish, its handler ran
while the task held the permit: of these runs, too, there may never be more at once than the limit
allows. The journals prove nothing about a run whose claim was released. A worker that was stopped
or cut off for longer than its lease may continue such a run after the task has run elsewhere, has
ended, and has left its permit to another task. Only an outside system can refuse such a run, by its
fence: rule `fenced-write`. Under a concurrency of 1 only a stopped worker may, see `repeats`.

For a rate, the streams have the starts that count: all but those after a crash, an expired lease or
a release. No period may have more of them than the rate. The time of a start is its fence, which is
the microsecond of its claim; the event is written a little later, in the same script.

Shard 0 counts for the tasks of other shards. A failover may lose such a task's permit, or lose its
end although shard 0 has learnt of it. Such a write excuses an excess of which that task is a part,
until the task next gives up its permit, or is granted the permit again.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterator
from typing import Any, Final

from chaos.checks.task_timeline import ENDS, TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History, TaskRun
from chaos.history.lost_writes import LostWrite
from chaos.workload.tasks import LIMITS
from coordq.base.ids import shard_of
from coordq.work.limits.model import LIMITS_SHARD
from coordq.work.tasks.events.model import Event

FREES_PERMIT: Final = ENDS | {
    "retrying",
    "snoozed",
    "suspended",
    "released",
    "limit-permits-released",
}
"""After these events a task holds no permit."""
COUNTS_AGAIN: Final = ENDS | {"retrying", "snoozed"}
CLAIM_US: Final = 1000
"""Fences of one claim follow each other, so the fence of its last task is at most this much
later."""


def check_limits(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the tasks that count against limits."""
    for limiter, ids in history.final_state.limit_permits.items():
        for task_id in ids:
            yield Violation("limit", task_id, f"it holds a permit of {limiter} at the end")
    for limiter, entries in history.final_state.waiting_for_limits.items():
        for entry in entries:
            yield Violation("limit", entry[:22], f"{limiter} holds it up at the end")
    permits = _LostPermits(history)
    for events in history.events.values():
        scan = _LimitEventScan(history, permits)
        for event in events:
            if event.subject in history.limits:
                yield from scan.add(event)
    yield from _overlapping_runs(history, permits)


class _LostPermits:
    """Finds the lost write because of which shard 0 does not count a task of another shard."""

    def __init__(self, history: History) -> None:
        self._lost = history.lost
        self._freed_ms: dict[str, list[int]] = {}
        for events in history.events.values():
            for event in events:
                if event.kind in FREES_PERMIT and event.subject in history.limits:
                    self._freed_ms.setdefault(event.subject, []).append(event.ms)

    def explain(self, holders: Collection[str], allowed: int, at_ms: int) -> LostWrite | None:
        """Returns one such write, if there is one for each holder too many."""
        causes = [cause for task_id in holders if (cause := self._find(task_id, at_ms))]
        return causes[0] if causes and len(holders) - len(causes) <= allowed else None

    def _find(self, task_id: str, at_ms: int) -> LostWrite | None:
        if shard_of(task_id) == LIMITS_SHARD:
            return None
        since_ms = max((ms for ms in self._freed_ms.get(task_id, ()) if ms < at_ms), default=0)
        permits = (
            write
            for write in self._lost.all_to_key(f"permit:{task_id}", "SET ")
            if at_ms <= write.granted_again_ms.get(task_id, at_ms)
        )
        ends = self._lost.all_with_event(task_id, FREES_PERMIT)
        return next((write for write in (*permits, *ends) if since_ms <= write.ms <= at_ms), None)


class _LimitEventScan:
    """Reads the events of one shard in order."""

    def __init__(self, history: History, permits: _LostPermits) -> None:
        self._permits = permits
        self._limits = history.limits
        self._holders: dict[str, set[str]] = {}
        self._starts: dict[str, deque[int]] = {}
        self._counted: set[str] = set()

    def add(self, event: Event) -> Iterator[Violation]:
        """Takes one event into account."""
        if event.kind == "running":
            for limiter in self._limits[event.subject]:
                limit = LIMITS[limiter.partition(":")[0]]
                yield from self._take_permit(event, limiter, limit)
                yield from self._start(event, limiter, limit)
            self._counted.add(event.subject)
        if event.kind in FREES_PERMIT:
            for limiter in self._limits[event.subject]:
                self._holders.get(limiter, set()).discard(event.subject)
        if event.kind in COUNTS_AGAIN:
            self._counted.discard(event.subject)

    def _take_permit(
        self, event: Event, limiter: str, limit: dict[str, Any]
    ) -> Iterator[Violation]:
        holders = self._holders.setdefault(limiter, set())
        holders.add(event.subject)
        if len(holders) > limit.get("concurrency", len(holders)):
            evidence = f"{event.at}: it is one of {len(holders)} that hold a permit of {limiter}"
            cause = self._permits.explain(holders, limit["concurrency"], event.ms)
            yield Violation("limit", event.subject, evidence, cause)

    def _start(self, event: Event, limiter: str, limit: dict[str, Any]) -> Iterator[Violation]:
        if "rate" not in limit or event.subject in self._counted:
            return
        max_starts, period_s = limit["rate"]
        starts = self._starts.setdefault(limiter, deque(maxlen=max_starts + 1))
        starts.append(event.fence)
        took_us = starts[-1] - starts[0]
        if len(starts) > max_starts and took_us < period_s * 1e6 - CLAIM_US:
            evidence = (
                f"{event.at}: {len(starts)} of {limiter} started within {took_us} microseconds"
            )
            yield Violation("limit", event.subject, evidence)


def _overlapping_runs(history: History, permits: _LostPermits) -> Iterator[Violation]:
    """Finds more handlers at once than a limit allows, among runs that ended their own claim."""
    moments: dict[str, list[tuple[int, int, str]]] = {}
    for run in _finished_runs(history):
        for limiter in history.limits[run.id]:
            if "concurrency" in LIMITS[limiter.partition(":")[0]]:
                changes = moments.setdefault(limiter, [])
                changes += [(run.began_ms, 1, run.id), (run.ended_ms, -1, run.id)]
    for limiter, changes in moments.items():
        running = Counter[str]()
        max_running = LIMITS[limiter.partition(":")[0]]["concurrency"]
        for ms, change, task_id in sorted(changes):
            running[task_id] += change
            if not running[task_id]:
                del running[task_id]
            if change > 0 and (amount := running.total()) > max_running:
                evidence = (
                    f"it is one of {amount} of {limiter} whose handlers ran {ms} ms after boot"
                )
                cause = permits.explain(running, max_running, ms + history.offset_ms)
                yield Violation("limit", task_id, evidence, cause)


def _finished_runs(history: History) -> Iterator[TaskRun]:
    """Yields the runs that recorded their end, and whose finish then ended the claim."""
    committed = {
        (event.subject, event.fence)
        for events in history.events.values()
        for event in events
        if event.subject in history.limits and event.kind in FREES_PERMIT
    }
    for claim in committed:
        run = history.runs.get(claim)
        if run is not None and run.outcome:
            yield run
