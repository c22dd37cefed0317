"""What the handler of `workload.sagas` recorded."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

COMPENSATION: Final = ("refund", "release")
"""The steps that undo a booking, in their order."""


class SagaAttempt(NamedTuple):
    """One call of a step's function."""

    step: str
    fence: int
    number: int
    max_attempts: int


class SagaOutcome(NamedTuple):
    """A result or an error that a run got, with the fence and number of its attempt."""

    step: str
    status: str
    fence: int
    number: int
    position: int
    """Among the outcomes of that run, from 1."""


@dataclass(slots=True)
class Saga:
    """All runs of a `booking`."""

    attempts: list[SagaAttempt] = field(default_factory=list)
    outcomes: set[SagaOutcome] = field(default_factory=set)


def read_saga_line(sagas: dict[str, Saga], line: Sequence[str]) -> None:
    """Adds a `saga-attempt` or a `saga-outcome` to the booking that it names."""
    kind, task_id, _ms, step, *fields = line
    saga = sagas.setdefault(task_id, Saga())
    if kind == "saga-attempt":
        saga.attempts.append(SagaAttempt(step, *map(int, fields)))
    else:
        status, *numbers = fields
        saga.outcomes.add(SagaOutcome(step, status, *map(int, numbers)))
