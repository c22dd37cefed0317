"""The `Task` model, its states, and the parser for task records.

docs/concepts/lifecycle.md shows the state transitions. Only the scripts
write a task's record; lua/tasks/lib/record.lua describes its four lines.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, ClassVar, Final
from uuid import UUID

from coordq.base.ids import created_ms, id_to_uuid
from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import READ_ERRORS, check_shape, read_int, read_ms
from coordq.engine.codes import FLAG, STATE
from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.work.tasks.options.spec import MAX_ATTEMPTS, TaskSpec, read_spec
from coordq.work.tasks.record import StatusField, split_record, status_field, status_fields
from coordq.work.values.blob_reference import BlobReference, inline_part, read_value


class TaskState(StrEnum):
    """The state of a task."""

    WAITING = "waiting"
    SCHEDULED = "scheduled"
    READY = "ready"
    RUNNING = "running"
    SUSPENDED = "suspended"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def letter(self) -> str:
        """The letter that stands for the state in records."""
        return _LETTERS[self]

    @property
    def ended(self) -> bool:
        """Whether this is a final state: succeeded, failed or cancelled."""
        return self in TERMINAL


_LETTERS: Final[dict[TaskState, str]] = {state: getattr(STATE, state.name) for state in TaskState}
BY_LETTER: Final = {letter: state for state, letter in _LETTERS.items()}
TERMINAL: Final = frozenset({TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED})
HELD: Final = "held"
"""The pseudo-state that lists and filters use for tasks with `Task.held` set."""
RETRYING: Final = "retrying"
"""The pseudo-state that filters use for scheduled tasks that wait for a retry after an error."""


@dataclass(frozen=True, slots=True)
class Task(JSONFields):
    """A snapshot of a task at the time it was read."""

    JSON_HIDDEN: ClassVar = ("spec", "raw", "ended_waiting", "superseded", "has_journal")
    JSON_PROPERTIES: ClassVar = ("priority", "max_attempts", "job_id")

    id: str
    name: str
    queue: str
    state: TaskState
    version: int
    """A counter that increases with every state transition."""
    fence: int
    """The fencing token of the current claim, or of the last claim to commit; 0 if none."""
    attempt: int
    """The number of attempts so far, including the current attempt."""
    crashes: int
    """The number of times a worker died while running the task."""
    spec: TaskSpec
    created_ms: int
    since_ms: int
    """When the task entered its current state, by Redis's clock. Initially its creation time."""
    worker: str | None
    cancel_requested: bool
    args: dict[str, Any] | None
    """The task's arguments, or None if they were not fetched or have been deleted."""
    result: Any = None
    """What the handler returned, once the task has succeeded."""
    error: dict[str, Any] | None = None
    """The last error: type, message, traceback, reason.

    The traceback is missing if no exception was raised, as for a task that has expired.

    A task or step that will be retried stores only the type, the first 240 bytes of the message,
    and three frames: the first one and the last two. The worker's log, the hooks `on_error` and
    `on_retry`, and traces get the whole error. An error without a traceback, such as the text that
    an outside agent passes to `fail`, keeps its whole message.

    A dead letter keeps the last 8 KB of its traceback, or only the short form if Redis is nearly
    full.
    """
    progress: dict[str, Any] | None = None
    position: int | None = None
    """The number of tasks ahead of this task in the Redis list where it waits.

    None if the task is not ready, or if more than 1,000 tasks are ahead.
    """
    lease_left_ms: int | None = None
    due_in_ms: int | None = None
    expired: bool = False
    """Whether only the task's history entry remains, so `args` and `result` are unavailable."""
    raw: str | None = field(default=None, repr=False)
    """The record as a string, if it could not be parsed. The exact bytes remain in `t:<id>`."""
    ended_waiting: bool = False
    """Whether the task is a flow node that ended while still waiting for its dependencies."""
    superseded: bool = False
    """Whether a later enqueue with the same unique key prevents a manual retry of this task."""
    args_deleted: bool = False
    """Whether the arguments were deleted by a purge or to free memory, which prevents a retry."""
    has_journal: bool = False
    """Whether the task has stored steps or waits. Without them, its success cannot be undone."""
    journal_deleted: bool = False
    """Whether the journal was deleted to free memory, so that the steps cannot be read."""
    held: bool = False
    """Whether the task is waiting for code that matches its journal. `error` has the mismatch."""
    unread_signals: int | None = None
    """The number of unread signals from `signal_with_start`. Only `tasks.get` sets this field."""

    @property
    def uuid(self) -> UUID:
        """The task's id as a UUID, which is accepted wherever the id is."""
        return id_to_uuid(self.id)

    @property
    def job_id(self) -> str:
        """The ID of the task's job, which is that of the job's first task."""
        return self.spec.job_id(self.id)

    @property
    def priority(self) -> str:
        """The task's priority: critical, high, normal or low."""
        return self.spec.priority

    @property
    def max_attempts(self) -> int:
        """The maximum number of attempts, unless the task's handler declares a different limit."""
        return self.spec.max_attempts or MAX_ATTEMPTS

    @property
    def reason(self) -> str | None:
        """A one-word code for why the task failed or was cancelled."""
        return None if self.error is None else self.error.get("reason")

    @property
    def was_undeclared(self) -> bool:
        """Whether the task was enqueued before any worker declared it, and still lacks its options.

        Such a task has only the options that the caller gave. The value becomes False when the
        options from the task's decorator are applied, or when the task starts. If the decorator
        sets no options, the value stays True until the task starts.
        """
        is_pending = self.state in (TaskState.WAITING, TaskState.SCHEDULED, TaskState.READY)
        return self.spec.given_options is not None and not self.attempt and is_pending

    def to_json(self) -> dict[str, Any]:
        """Returns all fields as JSON, plus the task's routing and schedule options."""
        return {
            **JSONFields.to_json(self),
            "was_undeclared": self.was_undeclared,
            "parent": self.spec.parent or None,
            "role": self.spec.role or None,
            "capabilities": list(self.spec.capabilities),
            **self.spec.shown_options(),
            "schedule": self.spec.schedule or None,
            "occurrence_ms": self.spec.occurrence_ms or None,
        }


def format_attempt(task: Task, separator: str = " of ") -> str:
    """Formats the attempt as "2 of 5", or as "2" if only the handler knows the maximum."""
    limit = task.spec.max_attempts
    return f"{task.attempt}{separator}{limit}" if limit else str(task.attempt)


def format_state(task: Task) -> str:
    """Returns the state to display. A held task is stored as scheduled, but shown as "held"."""
    return HELD if task.held and task.state is TaskState.SCHEDULED else task.state.value


def format_failed_step(task: Task) -> str:
    """Returns "step 'draft', attempt 2 of 9" if a step has caused the error, or else ""."""
    return describe_failed_step(task.error or {})


def _int_at(fields: list[str], index: int) -> int:
    return int(status_field(fields, index) or 0)


def _json(text: bytes | None) -> Any:
    return read_value(text) if text else None


def read_task(task_id: str, record: bytes, *, args: bytes | None = None, **extra: Any) -> Task:
    """Reads a task's record. Raises UnrecognizedData when coordq did not write it.

    Args:
        args: The arguments, when they are stored apart from the record.
    """
    try:
        return _read_task(task_id, record, args, extra)
    except READ_ERRORS as error:
        raise unrecognized_record(task_id, record) from error


def describe_failed_step(error: dict[str, Any]) -> str:
    """Returns a phrase such as "step 'draft', attempt 2 of 9", or "" if no step caused `error`."""
    if not error.get("step"):
        return ""

    limit = f" of {error['max_attempts']}" if error.get("max_attempts") else ""
    call = error.get("call")
    step = f"a call of {call}" if call else f"step {step_name(str(error['step']))!r}"
    return f"{step}, attempt {error.get('attempt', 1)}{limit}"


def task_not_found(task_id: str) -> TaskNotFound:
    """Builds the TaskNotFound error for a task ID that has no record."""
    return TaskNotFound(
        f"There is no task {task_id}: it never existed, or its record has expired.", id=task_id
    )


def unrecognized_record(task_id: str, record: bytes = b"") -> UnrecognizedData:
    """Returns the error for a record that coordq did not write."""
    start = f": {record[:60]!r}" if record else ""
    return UnrecognizedData(
        f"The record of task {task_id} was not written by coordq{start}. Unless a newer version of "
        f"coordq wrote it, delete it with `coordq dead-letter purge {task_id}`.",
        id=task_id,
    )


def _read_task(task_id: str, record: bytes, args: bytes | None, extra: dict[str, Any]) -> Task:
    status, spec_line, inline, last_line = split_record(record)
    fields = status_fields(status, errors="strict")
    state_and_version = fields[StatusField.STATE_AND_VERSION]
    state = BY_LETTER[state_and_version[0]]
    spec = read_spec(spec_line)
    # A line that begins with "@" is a placeholder for a large value that is stored in a separate
    # Redis key.
    outcome = None if last_line is None else _json(inline_part(last_line))
    if state is TaskState.SUCCEEDED and last_line and last_line[:1] == b"@":
        outcome = BlobReference({"$result": task_id})
    arguments = inline if inline != b"@" else args
    worker = status_field(fields, StatusField.WORKER)
    flags = status_field(fields, StatusField.FLAGS)
    return Task(
        id=task_id,
        name=spec.name,
        queue=spec.queue,
        state=state,
        version=int(state_and_version[1:]),
        fence=_int_at(fields, StatusField.FENCE),
        attempt=read_int(_int_at(fields, StatusField.ATTEMPT), 0, 2**53),
        crashes=read_int(_int_at(fields, StatusField.CRASHES), 0, 2**53),
        spec=spec,
        created_ms=created_ms(task_id),
        since_ms=read_ms(_int_at(fields, StatusField.SINCE_MS)) or created_ms(task_id),
        worker=None if worker in {"", "-"} else worker,
        cancel_requested=FLAG.CANCEL_REQUESTED in flags,
        ended_waiting=FLAG.ENDED_WAITING in flags,
        held=FLAG.HELD in flags and not state.ended,
        args_deleted=FLAG.ARGUMENTS_DELETED in flags,
        has_journal=FLAG.HAS_JOURNAL in flags,
        journal_deleted=FLAG.JOURNAL_DELETED in flags,
        superseded=FLAG.SUPERSEDED in flags,
        args=_json(arguments),
        result=outcome if state is TaskState.SUCCEEDED else None,
        error=None if state is TaskState.SUCCEEDED else check_shape(outcome, (None, dict)),
        **extra,
    )


def unrecognized_task(task_id: str, record: bytes) -> Task:
    """Returns a placeholder dead letter for a record that cannot be parsed."""
    return Task(
        id=task_id,
        name="?",
        queue="?",
        state=TaskState.FAILED,
        version=0,
        fence=0,
        attempt=0,
        crashes=0,
        spec=TaskSpec(queue="?", name="?"),
        created_ms=0,
        since_ms=0,
        worker=None,
        cancel_requested=False,
        args=None,
        error={
            "type": "UnrecognizedData",
            "message": "the record was not written by coordq",
            "reason": "unrecognized-data",
        },
        raw=record.decode(errors="replace"),
    )


def step_name(step_id: str) -> str:
    """Returns a step's display name: `draft` for its first occurrence, then `draft#2`."""
    return step_id.replace("#1/", "/").removesuffix("#1")
