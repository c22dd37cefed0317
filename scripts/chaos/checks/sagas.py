"""Checks the rule for failing steps on the bookings of `workload.sagas`. No I/O.

As in `agent_runs`, attempts are compared by their fences, and lost records are taken out.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from typing import Final

from chaos.checks.flows import CRASHED_TOO_OFTEN
from chaos.checks.lost_records import Findings, LostRecords, as_stored
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.history.lost_writes import FailoverLosses, LostWrite
from chaos.history.saga_history import COMPENSATION, Saga, SagaAttempt, SagaOutcome

BEGINS_COMPENSATION: Final = re.compile('"kind":"(handled|clean-up)"')
"""The entries of a journal that record that the handler has acted on an error."""


def check_sagas(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks each booking."""
    for task_id, saga in history.sagas.items():
        timeline = timelines.get(task_id, TaskTimeline())
        for evidence in dict.fromkeys(_check_retries(saga)):
            yield Violation("step-retry", task_id, evidence)
        records = LostRecords()
        rest = Saga(
            records.remove(saga.attempts, partial(_lost_run, history.lost, task_id)),
            set(records.remove(saga.outcomes, partial(_lost_outcome, history.lost, task_id))),
        )
        yield from records.judge(
            task_id, of_all=_check_saga(saga, timeline), of_rest=_check_saga(rest, timeline)
        )
        if timeline.ended == "failed" and timeline.detail != CRASHED_TOO_OFTEN:
            missing = set(COMPENSATION) - {outcome.step for outcome in saga.outcomes}
            if missing:
                evidence = f"it failed without {sorted(missing)}: {timeline.detail}"
                yield Violation("compensation", task_id, evidence)


def _lost_run(lost: FailoverLosses, task_id: str, attempt: SagaAttempt) -> LostWrite | None:
    """The claim of the attempt's run, or the write with which that run began to compensate."""
    if attempt.step in COMPENSATION:
        for write in lost.all_to_key(f"journal:{task_id}", f"last_write {attempt.fence} "):
            if any(map(BEGINS_COMPENSATION.search, write.commands)):
                return write
    return lost.claim(task_id, attempt.fence)


def _lost_outcome(lost: FailoverLosses, task_id: str, outcome: SagaOutcome) -> LostWrite | None:
    origin = outcome.fence, outcome.number
    content = str(origin) if outcome.status == "failed" else as_stored(origin)
    return lost.journal_entry(task_id, f'"{outcome.step}#1"', content)


def _check_saga(saga: Saga, timeline: TaskTimeline) -> Findings:
    yield from (("replay", evidence) for evidence in _check_replays(saga))
    yield from (("compensation", evidence) for evidence in _check_compensation(saga, timeline))


def _check_retries(saga: Saga) -> Iterator[str]:
    """A step counts its own attempts, and the handler gets only the error of the last."""
    made = {(attempt.step, attempt.number) for attempt in saga.attempts}
    shown = {(one.step, one.number) for one in saga.outcomes if one.status == "failed"}
    for step, _, number, max_attempts in saga.attempts:
        if number > max_attempts:
            yield f"{step} had attempt {number} of {max_attempts}"
        if number > 1 and (step, number - 1) not in made:
            yield f"{step} had attempt {number}, and not the one before"
        if number < max_attempts and (step, number) in shown:
            yield f"the handler got the error of {step} after {number} of {max_attempts} attempts"


def _check_replays(saga: Saga) -> Iterator[str]:
    """All runs get the same outcomes in the same order, and no step runs after its outcome."""
    first: dict[str, SagaOutcome] = {}
    for outcome in sorted(saga.outcomes, key=lambda outcome: outcome.fence):
        if first.setdefault(outcome.step, outcome) != outcome:
            yield f"one run got {first[outcome.step]}, and another {outcome}"
    for step, fence, _, _ in saga.attempts:
        kept = first.get(step)
        if kept is not None and fence > kept.fence:
            yield f"{step} had {kept.status} under fence {kept.fence}, and ran under {fence}"


def _check_compensation(saga: Saga, timeline: TaskTimeline) -> Iterator[str]:
    """A booking whose compensation has begun does nothing else, and fails."""
    fences = [attempt.fence for attempt in saga.attempts if attempt.step in COMPENSATION]
    if fences:
        for step, fence, _, _ in saga.attempts:
            if step not in COMPENSATION and fence > min(fences):
                yield f"{step} ran under fence {fence}, after the compensation of {min(fences)}"
        if timeline.ended == "succeeded":
            yield "it succeeded after its compensation"
