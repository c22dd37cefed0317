"""The state of a job."""

from __future__ import annotations

from dataclasses import dataclass

from coordq.base.json_fields import JSONFields
from coordq.work.tasks.model import Task


@dataclass(frozen=True, slots=True)
class JobStatus(JSONFields):
    """A snapshot of what a job still has to do and what has failed, apart from its first task."""

    id: str
    cancel_reason: str | None
    """Why the job was cancelled, or None if it is not cancelled."""
    unfinished: int
    """How many of the tasks that the job has caused have not ended."""
    tasks: tuple[Task, ...]
    """The first of those tasks, without their arguments."""
    failed: int
    """How many of the tasks that the job has caused are dead letters."""
    failed_tasks: tuple[Task, ...]
    """Some of those tasks, without their arguments and errors."""
