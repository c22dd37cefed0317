"""What the history knows of a task that has ended. See lua/history/lib/writer.lua for its lines."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar

from coordq.base.ids import created_ms
from coordq.base.json_fields import JSONFields, parse_object, read_json
from coordq.base.untrusted_data import check_shape, read_int, read_ms
from coordq.work.tasks.model import BY_LETTER, Task, TaskState
from coordq.work.tasks.spec import TaskSpec, read_spec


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
    """Its first 300 bytes, followed by "..." if it was longer."""
    reason: str
    """A word for programs, such as `exception`, `timeout`, `crashed` or `cancelled`.

    With `interrupted`, the task was not at fault, as in a deploy. It started again in the same
    attempt, as it does after `crashed`.
    """
    step: str
    """The step that has failed, if any."""

    @property
    def is_restart(self) -> bool:
        """Whether the task was put back to start again, without using an attempt."""
        return self.reason in {"interrupted", "crashed"}


def failure_as_error(failure: AttemptFailure) -> dict[str, Any]:
    """Returns the failure in the form of `Task.error`."""
    return {"type": failure.type, "message": failure.message, "reason": failure.reason}


@dataclass(frozen=True, slots=True)
class TaskSummary(JSONFields):
    """A task that has ended, without its arguments and its result."""

    JSON_HIDDEN: ClassVar = ("spec",)
    JSON_PROPERTIES: ClassVar = ("name", "queue", "tenant", "created_ms")

    id: str
    state: TaskState
    spec: TaskSpec
    """Has only the queue, the name, the priority and the tenant."""
    started_ms: int | None
    """When its first run began; None if it never ran."""
    ended_ms: int
    duration_ms: int
    """For how long workers held it in its last attempt. Waits between its runs do not count."""
    attempt: int
    cost: float
    """The units that all its runs have reported, without its children and runs that crashed."""
    worker: str | None
    release: str | None
    errors: tuple[AttemptFailure, ...]
    """The latest 25, oldest first."""

    @property
    def name(self) -> str:
        """The name of the task."""
        return self.spec.name

    @property
    def queue(self) -> str:
        """Its queue."""
        return self.spec.queue

    @property
    def tenant(self) -> str | None:
        """Its tenant, if it has one."""
        return self.spec.tenant or None

    @property
    def created_ms(self) -> int:
        """When it was enqueued."""
        return created_ms(self.id)


def summary_as_task(summary: TaskSummary) -> Task:
    """Returns the summary as a task that has expired, for a list."""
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
    """How much the history holds, and its bounds."""

    tasks: int
    bytes: int
    since_ms: int | None
    """From this time on it has every task that has ended. None if no task has ended."""
    max_tasks: int
    max_age_ms: int
    max_bytes: int


@dataclass(frozen=True, slots=True)
class Deploy(JSONFields):
    """The moment at which the first worker had loaded a release."""

    release: str
    at_ms: int


def read_summary(task_id: str, line: bytes) -> TaskSummary:
    """Reads a line without its ids. Raises one of READ_ERRORS if coordq did not write it."""
    head, errors = line.decode(errors="replace").split("\t")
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
    )


def read_earlier_errors(text: bytes) -> tuple[AttemptFailure, ...]:
    """Reads the errors in `earlier-runs:<id>`. Raises one of READ_ERRORS."""
    _totals, *lines = text.decode(errors="replace").split("\n")
    failures = []
    fields: dict[str, Any] = {}
    for line in lines:
        fields |= parse_object(line)  # a line leaves out what it repeats
        failures.append(_read_failure(fields))
    return tuple(failures)


def read_cost(text: str | bytes) -> float:
    """Reads a number of units. Raises ValueError."""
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


def read_deploy(entry: bytes) -> Deploy:
    """Reads an entry of the list of deploys. Raises ValueError."""
    at_ms, release = entry.decode(errors="replace").split(" ")
    return Deploy(release, read_ms(at_ms))
