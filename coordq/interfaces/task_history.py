"""Helpers that the CLI and the dashboard share for task history and children."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from coordq.base.clock import redis_now_ms
from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.work.tasks.history.calls import look_up_task
from coordq.work.tasks.options.builtin_names import PLAN, task_suffix

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.interfaces.masking import TaskMask
    from coordq.work.journal.model import StepRecord
    from coordq.work.tasks.history.model import AttemptFailure, TaskSummary
    from coordq.work.tasks.model import Task

UNFINISHED: Final = ("waiting", "scheduled", "ready", "running", "suspended")


def find_summary(client: Client, task_id: str) -> TaskSummary | None:
    """Returns an ended task's summary from the history, or None if there is none."""
    try:
        return client.history.get(task_id)
    except TaskNotFound:
        return None


def read_summary_and_errors(
    client: Client, task: Task, mask: TaskMask
) -> tuple[TaskSummary | None, list[AttemptFailure]]:
    """Returns a task's history summary, if any, and its attempts' errors, with secrets masked."""
    summary = find_summary(client, task.id) if task.state.ended else None
    errors = summary.errors if summary else client.history.errors(task.id)
    masked = [replace(error, message=mask.value(error.message)) for error in errors]
    if summary is None:
        return None, masked
    return replace(summary, errors=tuple(masked)), masked


def stored_steps(client: Client, task: Task) -> list[StepRecord]:
    """Returns a task's steps. A caller has to say that they are gone if `task.journal_deleted`."""
    return [] if task.journal_deleted else client.tasks.steps(task.id, load_blobs=False)


class TaskTimes(NamedTuple):
    """How long a task has taken."""

    elapsed_ms: int
    """The time from the task's first start until its end, or until now if it is unfinished."""
    running_ms: int
    """The total time during which a worker was running the task."""


def times_of_ended_task(summary: TaskSummary) -> TaskTimes | None:
    """Returns the times of a task that has ended; None if it never ran."""
    if not summary.started_ms:
        return None
    # If the task did not succeed, its last attempt appears both in the last error and in
    # `summary.duration_ms`. Count that attempt only once.
    earlier = summary.errors if summary.state == "succeeded" else summary.errors[:-1]
    running_ms = _failed_attempts_ms(earlier) + summary.duration_ms
    return TaskTimes(summary.ended_ms - summary.started_ms, running_ms)


def read_times_so_far(client: Client, task: Task) -> TaskTimes | None:
    """Returns the times of an unfinished task; None if it has not started, or has ended."""
    if task.state.ended:
        return None
    runs = client.engine.run(look_up_task(task.id))
    now_ms = max(redis_now_ms(), task.since_ms)
    started_ms = runs.started_ms
    running_ms = _failed_attempts_ms(runs.errors) + runs.duration_ms
    if task.state == "running":
        started_ms = started_ms or task.since_ms
        running_ms += now_ms - task.since_ms
    return TaskTimes(now_ms - started_ms, running_ms) if started_ms else None


def _failed_attempts_ms(errors: Sequence[AttemptFailure]) -> int:
    # Skip interruptions, to avoid counting their time twice. An interrupted attempt continues
    # later, and the duration recorded at its end includes the interrupted run.
    return sum(error.duration_ms for error in errors if error.reason != "interrupted")


def count_restarts(client: Client, task_id: str) -> int:
    """Returns how often a task had to start again because its worker crashed or was stopped."""
    return sum(error.is_restart for error in client.history.errors(task_id))


def with_plan_items(client: Client, children: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy of `children` that also includes the tasks of plan items.

    `children` maps keys to child task IDs. If a child is a plan's driver, started by
    `ctx.run_plan`, the tasks of that plan's items are inserted right after the driver.
    """
    found = {}
    for key, child_id in children.items():
        found[key] = child_id
        may_be_plan = key.startswith("plan.")
        with suppress(TaskNotFound, UnrecognizedData):
            if may_be_plan and client.tasks.get(child_id, load_blobs=False).name == PLAN:
                found |= client.tasks.children(child_id)
    return found


def child_label(key: str, task_id: str) -> str:
    """Returns a child task's key for display.

    For a plan item's task, this strips the key's suffix, which is derived from the task ID.
    """
    return key.removesuffix(task_suffix(task_id))


def history_start_ms(client: Client, state: str | None) -> int | None:
    """Returns how far back the task history reaches, as a timestamp in milliseconds.

    `state` is the state filter of a task listing. Returns None for a state other than "succeeded"
    or "cancelled", because such a listing does not depend on the history.
    """
    return client.history.info().since_ms if state in {None, "succeeded", "cancelled"} else None
