"""Shows RQ's jobs among the tasks, for the command line and the dashboard."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordq.errors import TaskNotFound
from coordq.integrations.rq.model import job_id_of
from coordq.integrations.rq.views._sync import explain, jobs, listing

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.integrations.rq.model import RQJob
    from coordq.work.tasks.listing.model import TaskPage
    from coordq.work.tasks.model import Task
    from coordq.work.tasks.queues.calls import NamespaceStats


def is_job(task: Task) -> bool:
    """Returns whether a task runs one of RQ's jobs."""
    return bool(job_id_of(task))


def stats_with_jobs(client: Client) -> NamespaceStats:
    """`client.stats()`, in which the queues also count the jobs that wait in RQ's queues."""
    stats = client.stats()
    return listing.add_backlog(client.engine, stats)


def list_tasks(client: Client, **options: Any) -> TaskPage:
    """`client.tasks.list`, with RQ's jobs under their own ids and the names of their functions."""
    return listing.list_with_jobs(client.engine, **options)


def name_jobs(client: Client, tasks: list[Task]) -> list[Task]:
    """Returns the tasks, with those of RQ's jobs under the id and the name of the job."""
    if client.engine.address.kind == "cluster":
        return tasks
    return listing.name_jobs(client.engine, tasks)


def find_rq_job(client: Client, job_id: str, error: TaskNotFound) -> RQJob:
    """Looks an id up among RQ's jobs, after looking it up as a task has raised `error`.

    Raises:
        TaskNotFound: There is no such job either. This is `error` itself if the id is that of a
            flow or of an expired task, or if Redis has no data of RQ.
    """
    engine = client.engine
    if error.facts.keys() & {"flow", "state"} or not jobs.has_rq(engine):
        raise error
    return jobs.find_job(engine, job_id)


def find_task_of_job(client: Client, job_id: str, error: TaskNotFound, *, cancel: bool) -> str:
    """Returns the id of the task by which one of RQ's jobs is cancelled, or else retried.

    Raises:
        TaskNotFound: As `find_rq_job` does.
        Conflict: The job has no such task.
    """
    job = find_rq_job(client, job_id, error)
    choose = explain.task_to_cancel if cancel else explain.task_to_retry
    return choose(client.engine, job)
