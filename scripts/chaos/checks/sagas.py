"""Checks the rule for failing steps on the bookings of `workload.sagas`. No I/O.

As in `agent_runs`, attempts are compared by their fences, and a failover may excuse a violation.
"""

from __future__ import annotations

from collections.abc import Iterator

from chaos.checks.flows import CRASHED_TOO_OFTEN
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.history.saga_history import COMPENSATION, Saga, SagaOutcome


def check_sagas(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks each booking."""
    for task_id, saga in history.sagas.items():
        timeline = timelines.get(task_id, TaskTimeline())
        excused = not history.state.is_durable(min(saga.moments_ms), max(saga.moments_ms))
        for rule, problems in (
            ("step-retry", _check_retries(saga)),
            ("replay", _check_replays(saga)),
            ("compensation", _check_compensation(saga, timeline)),
        ):
            for evidence in dict.fromkeys(problems):
                yield Violation(rule, task_id, evidence, excused=excused)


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
    """A booking whose compensation has begun completes that, does nothing else, and fails."""
    fences = [attempt.fence for attempt in saga.attempts if attempt.step in COMPENSATION]
    if fences:
        for step, fence, _, _ in saga.attempts:
            if step not in COMPENSATION and fence > min(fences):
                yield f"{step} ran under fence {fence}, after the compensation of {min(fences)}"
        if timeline.ended == "succeeded":
            yield "it succeeded after its compensation"
    if timeline.ended == "failed" and timeline.detail != CRASHED_TOO_OFTEN:
        missing = set(COMPENSATION) - {outcome.step for outcome in saga.outcomes}
        if missing:
            yield f"it failed without {sorted(missing)}: {timeline.detail}"
