"""Reads the id and the function of an RQ job from the task that runs it."""

from __future__ import annotations

import re
from typing import Final

from coordq.integrations.rq.calls import TASK_NAME
from coordq.work.tasks.model import Task

FUNCTION_NAME: Final = re.compile(r"[\w.:<>]{1,200}")


def job_id_of(task: Task) -> str:
    """RQ's id of the job of a task; "" if it is an ordinary task."""
    if task.name != TASK_NAME or not isinstance(task.args, dict):
        return ""
    job_id = task.args.get("job")
    return job_id if isinstance(job_id, str) else ""


def function_in_description(description: str) -> str:
    """Returns the function in RQ's default description, `jobs.add(1, 2)`; else "rq.job"."""
    name, bracket, _ = description.partition("(")
    return name if bracket and FUNCTION_NAME.fullmatch(name) else TASK_NAME
