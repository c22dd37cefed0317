"""What the handlers of `workload.agent_runs` recorded."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

DELETED_FOR_ROOM: Final = "deleted-for-room"
"""Replaces the code of a refusal if a nearly full Redis has deleted the journal or the output."""
KINDS: Final = frozenset(
    {
        "step-began",
        "step-returned",
        "approval-received",
        "approval-accepted",
        "budget-set",
        "output-refused",
        "run-reviewed",
    }
)
"""The lines of journals that are about these runs."""


class StepExecution(NamedTuple):
    """One call of a step's function."""

    task_id: str
    step: str
    fence: int
    serial: int
    """Counts the executions under one fence, in the order in which they spent."""
    cost: int
    called_ms: int
    """When the handler called `ctx.step`, so before the budget was checked."""
    began_ms: int


class StoredResult(NamedTuple):
    """A result that was stored by `ms`."""

    task_id: str
    step: str
    words: Sequence[str]
    """Each is `<fence>.<serial>.<number>`."""
    ms: int

    @property
    def origin(self) -> tuple[int, int]:
        """The fence and serial of the execution that has returned it."""
        fence, serial, _ = self.words[0].split(".")
        return int(fence), int(serial)


class ReceivedApproval(NamedTuple):
    """An approval that one run of a handler was given."""

    number: int
    proposal: Any
    value: Any
    """If all is well: [the request, its proposal, what makes the answer unique]."""


class Review(NamedTuple):
    """What a reviewer had read, and what Redis had, when a run and its children had ended."""

    items: Sequence[Sequence[Any]]
    """Of the stream: kind, task, step, index, chunk."""
    steps: Sequence[Sequence[Any]]
    """Of those that have succeeded: task, step, result, cost of one attempt."""
    results: Mapping[str, Sequence[str]]
    """Of the tasks that have succeeded: what they have emitted outside steps."""
    spent: float
    ms: int


@dataclass(slots=True)
class AgentRun:
    """A `research` with its children. Moments are of the machine's monotonic clock."""

    executions: list[StepExecution] = field(default_factory=list)
    results: list[StoredResult] = field(default_factory=list)
    """Those that handlers got, and those that reviewers found."""
    approvals: list[ReceivedApproval] = field(default_factory=list)
    accepted: list[str] = field(default_factory=list)
    """A request for each answer that Redis has accepted."""
    caps: list[tuple[int, int]] = field(default_factory=list)
    """The moment before which a cap was not in force, and the cap."""
    refusals: list[tuple[int, str]] = field(default_factory=list)
    """When reviewers were told that something is gone, and the code."""
    reviews: list[Review] = field(default_factory=list)


def read_agent_run_line(runs: dict[str, AgentRun], line: Sequence[str]) -> None:
    """Adds a line of one of KINDS to the run that it names."""
    kind, root, ms_text, *fields = line
    ms = int(ms_text)
    run = runs.setdefault(root, AgentRun())
    match kind, *fields:
        case "step-began", task_id, step, *numbers:
            run.executions.append(StepExecution._make([task_id, step, *map(int, numbers), ms]))
        case "step-returned", task_id, step, words:
            run.results.append(StoredResult(task_id, step, json.loads(words), ms))
        case "approval-received", _, number, proposal, value:
            approval = ReceivedApproval(int(number), json.loads(proposal), json.loads(value))
            run.approvals.append(approval)
        case "approval-accepted", request:
            run.accepted.append(request)
        case "budget-set", cap:
            run.caps.append((ms, int(cap)))
        case "output-refused", code:
            run.refusals.append((ms, code))
        case "run-reviewed", facts:
            review = Review._make([*json.loads(facts), ms])
            run.reviews.append(review)
            run.results += [
                StoredResult(task, key, result, ms) for task, key, result, _ in review.steps
            ]
