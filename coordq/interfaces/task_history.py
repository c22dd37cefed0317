"""What commands and pages show of the history of tasks."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.work.tasks.builtin_names import PLAN, run_suffix

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.interfaces.masking import TaskMask
    from coordq.work.tasks.history.model import AttemptFailure, TaskSummary
    from coordq.work.tasks.model import Task


def find_summary(client: Client, task_id: str) -> TaskSummary | None:
    """Returns how a task has ended; None if the history does not have it."""
    try:
        return client.history.get(task_id)
    except TaskNotFound:
        return None


def read_summary_and_errors(
    client: Client, task: Task, mask: TaskMask
) -> tuple[TaskSummary | None, list[AttemptFailure]]:
    """Returns the summary of a task that still has its record, and the errors of its attempts."""
    summary = find_summary(client, task.id) if task.state.ended else None
    errors = summary.errors if summary else client.history.errors(task.id)
    masked = [replace(error, message=mask.value(error.message)) for error in errors]
    if summary is None:
        return None, masked
    return replace(summary, errors=tuple(masked)), masked


def with_plan_items(client: Client, children: Mapping[str, str]) -> dict[str, str]:
    """Returns the ids of a task's children by key, and after each `ctx.run_plan` its items."""
    found = {}
    for key, child_id in children.items():
        found[key] = child_id
        with suppress(TaskNotFound, UnrecognizedData):
            if (
                key.startswith("plan.")
                and client.tasks.get(child_id, load_blobs=False).name == PLAN
            ):
                found |= client.tasks.children(child_id)
    return found


def child_label(key: str, task_id: str) -> str:
    """Returns the key of a child, without the suffix that tells the runs of a plan's item apart."""
    return key.removesuffix(run_suffix(task_id))


def history_start_ms(client: Client, state: str | None) -> int | None:
    """Returns how far back a list of tasks in this state reaches; None if that has no bound."""
    return client.history.info().since_ms if state in {None, "succeeded", "cancelled"} else None
