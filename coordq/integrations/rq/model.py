"""Reads an RQ job's ID and function from the coordq task that runs the job."""

from __future__ import annotations

import re
from typing import Final

from coordq.integrations.rq.calls import TASK_NAME
from coordq.work.tasks.model import Task

FUNCTION_NAME: Final = re.compile(r"[\w.:<>]{1,200}")
"""Matches the name of a job's function, such as `jobs.add`."""


def job_id_of(task: Task) -> str:
    """Returns the ID of the RQ job that a task runs, or "" for an ordinary task."""
    if task.name != TASK_NAME or not isinstance(task.args, dict):
        return ""
    job_id = task.args.get("job")
    return job_id if isinstance(job_id, str) else ""


def function_in_description(description: str) -> str:
    """Returns the function name in a description such as `jobs.add(1, 2)`, or else "rq.job"."""
    name, bracket, _ = description.partition("(")
    return name if bracket and FUNCTION_NAME.fullmatch(name) else TASK_NAME
