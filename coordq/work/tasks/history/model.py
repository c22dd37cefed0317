"""Models and parsers for history entries. lua/history/lib/writer.lua describes the format."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar

from coordq.base.ids import created_ms
from coordq.base.json_fields import JSONFields, parse_object, read_json
from coordq.base.untrusted_data import check_shape, read_int, read_ms
from coordq.engine.codes import OPTION
from coordq.work.tasks.model import BY_LETTER, Task, TaskState
from coordq.work.tasks.options.spec import TaskSpec, read_spec


@dataclass(frozen=True, slots=True)
class AttemptFailure(JSONFields):
    """An attempt that did not succeed, or the reason why a task ended while it was not running."""

    attempt: int
    """The number of the attempt, from 1; 0 if the task was not running."""
    ended_ms: int
    duration_ms: int
    worker: str
    release: str
    type: str
    message: str
    """The first 300 bytes of the error message, followed by "..." if it was longer."""
    reason: str
    """A machine-readable cause, such as `exception`, `timeout`, `crashed` or `cancelled`.

    `interrupted` means that the run was stopped through no fault of the task, for example by a
    deploy. Neither `interrupted` nor `crashed` uses up an attempt.
    """
    step: str
    """The step that has failed, if any. An agent's step is named like `tool refund`."""

    @property
    def is_restart(self) -> bool:
        """Whether the run was interrupted or crashed, which does not use up an attempt."""
        return self.reason in {"interrupted", "crashed"}


def failure_as_error(failure: AttemptFailure) -> dict[str, Any]:
    """Returns the failure in the form of `Task.error`."""
    return {"type": failure.type, "message": failure.message, "reason": failure.reason}


@dataclass(frozen=True, slots=True)
class TaskSummary(JSONFields):
    """A task that has ended, without its arguments and its result.

    A summary has the latest 25 errors, with the first 300 bytes of each message, in which secret
    arguments are masked. Its cost leaves out what a run had spent when its worker crashed or lost
    the claim. The task's budget, its limits and the costs of its stored steps still include that
    spending. The errors include restarts, which use no attempt and have `is_restart`. Their reason
    is `crashed` if the task may have been the cause, and otherwise `interrupted`.
    """

    JSON_HIDDEN: ClassVar = ("spec", "had_output")
    JSON_PROPERTIES: ClassVar = ("name", "queue", "tenant", "job_id", "created_ms")

    id: str
    state: TaskState
    spec: TaskSpec
    """A partial spec, containing only the queue, name, priority, tenant and job."""
    started_ms: int | None
    """When the task's first run began, or None if it never ran."""
    ended_ms: int
    duration_ms: int
    """How long the task's last attempt spent in workers, excluding waits between runs."""
    attempt: int
    cost: float
    """The total units reported by the task's runs, excluding children and crashed runs."""
    worker: str | None
    release: str | None
    errors: tuple[AttemptFailure, ...]
    """The task's latest 25 errors, oldest first."""
    had_output: bool = False
    """Whether the task has emitted output. It is set only for the first task of a job."""

    @property
    def name(self) -> str:
        """The name of the task."""
        return self.spec.name

    @property
    def queue(self) -> str:
        """The name of the task's queue."""
        return self.spec.queue

    @property
    def tenant(self) -> str | None:
        """The task's tenant, or None."""
        return self.spec.tenant or None

    @property
    def job_id(self) -> str:
        """The ID of the task's job."""
        return self.spec.job_id(self.id)

    @property
    def created_ms(self) -> int:
        """When the task was enqueued, in milliseconds since 1970."""
        return created_ms(self.id)


def summary_as_task(summary: TaskSummary) -> Task:
    """Converts a summary to a Task with `expired` set, for use in task lists."""
    has_error = summary.state is not TaskState.SUCCEEDED and summary.errors
    return Task(
        id=summary.id,
        name=summary.name,
        queue=summary.queue,
        state=summary.state,
        version=0,
        fence=0,
        attempt=summary.attempt,
        crashes=sum(error.reason == "crashed" for error in summary.errors),
        spec=summary.spec,
        created_ms=summary.created_ms,
        since_ms=summary.ended_ms,
        worker=summary.worker,
        cancel_requested=False,
        args=None,
        error=failure_as_error(summary.errors[-1]) if has_error else None,
        expired=True,
    )


@dataclass(frozen=True, slots=True)
class HistoryInfo(JSONFields):
    """The current size of the history, and its limits on size and age."""

    tasks: int
    bytes: int
    since_ms: int | None
    """The time since which the history is complete, or None if no task has ended."""
    max_tasks: int
    max_age_ms: int
    max_bytes: int


@dataclass(frozen=True, slots=True)
class Deploy(JSONFields):
    """A release, and the time when the first worker loaded it."""

    release: str
    at_ms: int


def read_summary(task_id: str, line: str) -> TaskSummary:
    """Parses one task's line of the history. Raises one of READ_ERRORS if it is malformed.

    The caller must first strip the IDs from the line.
    """
    head, errors = line.split("\t")
    letter, ended, started, duration, attempt, cost, worker, release, spec = head.split(" ", 8)
    return TaskSummary(
        id=task_id,
        state=BY_LETTER[letter],
        spec=read_spec(spec.encode()),
        started_ms=read_ms(started) or None,
        ended_ms=read_ms(ended),
        duration_ms=read_ms(duration),
        attempt=read_int(attempt, 0),
        cost=read_cost(cost),
        worker=None if worker == "-" else worker,
        release=None if release == "-" else release,
        errors=tuple(map(_read_failure, check_shape(read_json(errors), [dict]))),
        had_output=f" {OPTION.HAD_OUTPUT}=" in spec,
    )


def read_earlier_errors(text: str) -> tuple[AttemptFailure, ...]:
    """Parses the errors of a task's earlier runs, as stored in the key `earlier-runs:<id>`.

    Raises one of READ_ERRORS.
    """
    _totals, *lines = text.split("\n")
    failures = []
    fields: dict[str, Any] = {}
    for line in lines:
        # Each line omits the fields that are unchanged from the previous line.
        fields |= parse_object(line)
        failures.append(_read_failure(fields))
    return tuple(failures)


def read_cost(text: str) -> float:
    """Parses a stored cost, in the units of `ctx.spend`. Raises ValueError."""
    cost = float(text)
    if not 0 <= cost < math.inf:
        raise ValueError(f"{text!r:.40} is not a cost")
    return cost


def _read_failure(fields: dict[str, Any]) -> AttemptFailure:
    texts = ("worker", "release", "type", "message", "reason", "step")
    return AttemptFailure(
        attempt=read_int(fields["attempt"], 0),
        ended_ms=read_ms(fields["ended_ms"]),
        duration_ms=read_ms(fields["duration_ms"]),
        **{name: check_shape(fields[name], str) for name in texts},
    )


def read_deploy(entry: str) -> Deploy:
    """Reads an entry of the list of deploys. Raises ValueError."""
    at_ms, release = entry.split(" ")
    return Deploy(release, read_ms(at_ms))
