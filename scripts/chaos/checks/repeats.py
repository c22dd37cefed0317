"""Finds runs that were interrupted or repeated without a cause. No I/O.

A run may end with an outcome of its own, such as a retry, a suspension, a timeout or a cancel.
Anything else needs a fault that hit its own process or worker while it held the claim or message:

- a kill, or a task that has killed the worker
- a drain or a deploy
- freezes and cuts that add up to half of the lease, or of the visibility timeout
- half as much of them, or of lost or slow replies, during a failover or a short pause. Redis cannot
  notice an outage of less than half a lease, so that time may be gone already. A worker also needs
  many replies to connect to a new primary

A pause, restart or failover of Redis is no cause. The exception is a task or an ordered listener
that was promised to run alone, which stops after any silence of that length. Such a task also has
to: if its worker is cut off, it must not run to its end after its lease has expired.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import chain, pairwise
from typing import Final

from chaos.checks.lost_deliveries import lost_acknowledgement, lost_delivery
from chaos.checks.messages import runs_of
from chaos.checks.task_timeline import ENDS, OUTCOMES, RELEASES, TaskTimeline
from chaos.checks.violation import Violation
from chaos.fault_schedule import MAY_FAIL_OVER
from chaos.history.history import FaultSpan, History, TaskRun
from chaos.workload.containers import KILLED
from chaos.workload.listeners import ORDERED, PRODUCER_MAILBOX
from chaos.workload.tasks import runs_alone
from coordq.work.tasks.events.model import Event

KILLS: Final = frozenset({"kill-child", "kill-worker"})
DRAINS: Final = frozenset({"drain-worker", "deploy"})
FREEZES: Final = frozenset({"stop-child", "stop-worker"})
CUTS: Final = frozenset({"cut-worker"})
BAD_REPLIES: Final = frozenset({"lost-reply", "slow-reply"})
SILENCES: Final = MAY_FAIL_OVER | BAD_REPLIES
"""Faults during which a worker may hear nothing from Redis, although it is not cut off."""
OWN_OUTCOMES: Final = frozenset({"failed", "refused"})
"""After these outcomes of a listener, its message has to come again."""
LATE_MS: Final = 250
"""For a process that the machine has kept waiting."""


def check_repeats(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the runs of tasks and listeners. It needs to know the faults."""
    if history.faults is None:
        return
    faults = Faults(history)
    for run, claim, end in _interrupted_runs(history):
        yield from _check_interruption(history, faults, run, claim, end)
    yield from _repeated_listeners(history, faults)


class Faults:
    """Finds the faults that a process has met. Times are on Redis's clock."""

    def __init__(self, history: History) -> None:
        self._workers = history.workers
        self._spans = list(history.faults or ())
        for run in history.runs.values():
            if run.outcome == KILLED:
                ms = run.ended_ms + history.offset_ms
                workers = history.workers.get(run.pid, {run.pid})
                self._spans += [FaultSpan("kill-worker", pid, ms, ms) for pid in workers]

    def find(
        self, kinds: Collection[str], pid: int, since_ms: int, until_ms: int
    ) -> list[FaultSpan]:
        """Returns the faults of these kinds in this time: of the process, its worker or Redis."""
        targets = (pid, *self._workers.get(pid, ()), None)
        return [
            span
            for span in self._spans
            if span.kind in kinds and span.pid in targets
            if span.began_ms <= until_ms and since_ms <= span.ended_ms
        ]

    def explain(
        self, pid: int, since_ms: int, until_ms: int, *, timeout_ms: int, is_alone: bool = False
    ) -> bool:
        """Whether the process had a cause to lose what it held, under a timeout of this length."""
        if self.find(KILLS | DRAINS, pid, since_ms, until_ms):
            return True
        away = self.find(FREEZES | CUTS, pid, since_ms, until_ms)
        if is_alone:  # the silence lasts beyond the fault, until a heartbeat is answered
            away += self.find(SILENCES, pid, since_ms - timeout_ms, until_ms)
            if any(span.kind == "redis-kill" for span in away):
                return True  # The fault ends when Redis starts, but loading its data takes longer.
        beside_failures = [
            span
            for span in self.find(FREEZES | CUTS | BAD_REPLIES, pid, since_ms, until_ms)
            if self.find(MAY_FAIL_OVER - {"long-pause"}, pid, span.began_ms, span.ended_ms)
        ]
        return _total_ms(away) >= timeout_ms / 2 or _total_ms(beside_failures) >= timeout_ms / 4


def _total_ms(spans: list[FaultSpan]) -> int:
    return sum(span.ended_ms - span.began_ms for span in spans)


def _interrupted_runs(history: History) -> Iterator[tuple[TaskRun, Event, Event]]:
    """Yields each run whose claim ended without its outcome, with the claim's first and last event.

    A claim whose reply was lost has no run, so nothing is repeated.
    """
    claims: dict[str, Event] = {}
    cancelled: set[tuple[str, int]] = set()
    for event in chain.from_iterable(history.events.values()):
        if event.kind == "running":
            claims[event.subject] = event
        elif event.kind == "cancelling":
            cancelled.add((event.subject, event.fence))
        elif event.kind == "released" and (event.subject, event.fence) in cancelled:
            continue  # it runs again for its clean-up
        elif event.kind in RELEASES or (event.kind, event.detail) == ("failed", "poison"):
            claim = claims.pop(event.subject, None)
            if claim and (run := history.runs.get((claim.subject, claim.fence))):
                yield run, claim, event


def _check_interruption(
    history: History, faults: Faults, run: TaskRun, claim: Event, end: Event
) -> Iterator[Violation]:
    is_alone = any(map(runs_alone, history.limits.get(run.id, ())))
    timeout_ms = round(history.lease_s * 1000)
    if not faults.explain(run.pid, claim.ms, end.ms, timeout_ms=timeout_ms, is_alone=is_alone):
        evidence = (
            f"{end.at}: {end.kind} ended the run of {claim.name} in {claim.detail} after "
            f"{end.ms - claim.ms} ms, and no fault of that worker explains it"
        )
        # The new primary does not know how the run has ended, or lacks one of its steps.
        writes = chain(
            history.lost.all_with_event(run.id, OUTCOMES | ENDS),
            history.lost.all_to_key(f"journal:{run.id}"),
        )
        cause = next((write for write in writes if claim.ms <= write.ms <= end.ms), None)
        yield Violation("repeated", run.id, evidence, cause)
    ended_ms = run.ended_ms + history.offset_ms
    is_late = run.outcome == "done" and ended_ms > end.ms + LATE_MS
    if is_alone and is_late and not faults.find(FREEZES, run.pid, claim.ms, ended_ms):
        evidence = f"{end.at}: it was to run alone, and ran {ended_ms - end.ms} ms after {end.kind}"
        yield Violation("not-alone", run.id, evidence)


def _repeated_listeners(history: History, faults: Faults) -> Iterator[Violation]:
    timeout_ms = round(history.visibility_s * 1000)
    for (group, message_id), runs in runs_of(history.bus).items():
        if group.startswith(PRODUCER_MAILBOX):  # no worker keeps these messages
            continue
        for run, again in pairwise(sorted(runs, key=lambda run: (run.attempt, run.began_ms))):
            # A message may wait in its process before the run begins, even until after the next.
            since_ms = min(run.began_ms, again.began_ms) - timeout_ms + history.offset_ms
            until_ms = again.began_ms + history.offset_ms
            is_explained = faults.explain(
                run.pid, since_ms, until_ms, timeout_ms=timeout_ms, is_alone=group == ORDERED
            )
            if run.outcome in OWN_OUTCOMES or is_explained:
                continue
            evidence = (
                f"{group} ran it again in attempt {again.attempt}, and no fault of {run.process} "
                f"explains it; attempt {run.attempt} was {run.outcome or 'interrupted'}"
            )
            cause = (
                lost_acknowledgement(history, run, again.began_ms)
                or lost_delivery(history, run, runs)
                or lost_delivery(history, again, runs)
            )
            yield Violation("repeated", message_id, evidence, cause)
