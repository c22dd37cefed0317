"""One of RQ's jobs as a value, and how it is recognized in a task."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import ClassVar, Final

from coordq.base import settings
from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import READ_ERRORS, read_ms
from coordq.integrations.rq.calls import RETRIED, RETURNED, SKIPPED, TASK_NAME, task_queue
from coordq.work.tasks.model import Task

CONTINUED: Final = frozenset({RETRIED, RETURNED, SKIPPED})
"""Reasons for cancelling a task whose job RQ has retried, taken back, or dealt with otherwise."""
FUNCTION_NAME: Final = re.compile(r"[\w.:<>]{1,200}")


@dataclass(frozen=True, slots=True)
class RQJob(JSONFields):
    """One of RQ's jobs at the moment when it was read. What it lacks is "" or 0."""

    JSON_HIDDEN: ClassVar = ("enqueued_at",)

    id: str
    function: str
    description: str
    queue: str
    """The queue's name in RQ."""
    status: str
    """As RQ stores it: "queued", "started", "finished" and so on."""
    created_ms: int
    enqueued_at: str
    """As RQ stores it, for comparing with the arguments of a task."""
    enqueued_ms: int
    started_ms: int
    ended_ms: int
    worker: str
    retries_left: str
    rate_limit: str
    depends_on: tuple[str, ...]
    task: str
    """The id of its latest task."""
    error: str = ""
    """The traceback of a failed job. Only `find_job` reads it."""

    @property
    def task_queue(self) -> str:
        """The queue of its tasks."""
        return queue_of_tasks(self.queue)


def queue_of_tasks(rq_queue: str) -> str:
    """Returns the queue in coordq for one of RQ's queues."""
    return task_queue(rq_queue, settings.rq_key_prefix())


def job_id_of(task: Task) -> str:
    """RQ's id of the job of a task; "" if it is an ordinary task."""
    is_job = task.spec.name == TASK_NAME  # not `task.name`, which `name_jobs` replaces
    if not is_job or not isinstance(task.args, dict):
        return ""
    job_id = task.args.get("job")
    return job_id if isinstance(job_id, str) else ""


def is_continued(task: Task) -> bool:
    """Returns whether a task was cancelled only because its job went on in RQ."""
    return task.state == "cancelled" and str(task.reason) in CONTINUED


def read_time(text: bytes | None) -> int:
    """Reads one of RQ's times, as milliseconds since 1970; 0 if it is none."""
    with suppress(*READ_ERRORS):
        moment = datetime.fromisoformat((text or b"").decode())
        return read_ms(int(moment.timestamp() * 1000))
    return 0


def function_in_description(description: str) -> str:
    """Returns the function in RQ's default description, `jobs.add(1, 2)`; else "rq.job"."""
    name, bracket, _ = description.partition("(")
    return name if bracket and FUNCTION_NAME.fullmatch(name) else TASK_NAME
