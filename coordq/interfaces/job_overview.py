"""What the command line and the dashboard show about the job that a task has begun."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.jobs.cost import Bill
    from coordq.work.jobs.model import JobStatus
    from coordq.work.tasks.model import Task

TASKS_SHOWN: Final = 20


@dataclass(frozen=True, slots=True)
class JobOverview:
    """The unfinished and failed tasks of a job, and its cost by agent and model."""

    status: JobStatus
    bill: Bill

    def to_json(self) -> dict[str, Any]:
        """Returns the overview as plain JSON, with only the ID, name and state of each task."""
        status = self.status
        lists = {"tasks": _briefly(status.tasks), "failed_tasks": _briefly(status.failed_tasks)}
        return {**status.to_json(), **lists, "bill": self.bill.to_json()}


def _briefly(tasks: Iterable[Task]) -> list[dict[str, str]]:
    return [{"id": task.id, "name": task.name, "state": task.state} for task in tasks]


def read_job_overview(client: Client, task_id: str) -> JobOverview | None:
    """Returns the overview of the job with this ID, or None if there is nothing to show."""
    job = client.jobs._handle(task_id)  # noqa: SLF001 - the caller has found the task already
    status = job.status(limit=TASKS_SHOWN)
    bill = job.cost(by=["agent", "model"])
    has_content = status.cancel_reason or status.unfinished or status.failed or bill.groups
    return JobOverview(status, bill) if has_content else None
