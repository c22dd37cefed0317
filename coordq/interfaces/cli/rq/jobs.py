"""What the commands about tasks do with RQ's jobs.

Without the folder `integrations` there are none, and the commands know only tasks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordq.base import features
from coordq.base.terminal import printable
from coordq.errors import TaskNotFound
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.views.table import print_block, print_fields, print_json
from coordq.interfaces.cli.views.text_format import format_time, one_line

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.integrations.rq.model import RQJob
    from coordq.work.tasks.model import Task
    from coordq.work.tasks.queues.calls import NamespaceStats

KNOWS_RQ: Final = features.is_installed("rq")
if KNOWS_RQ:
    from coordq.integrations.rq.model import job_id_of
    from coordq.integrations.rq.views._sync import explain, jobs, listing


def is_job(task: Task) -> bool:
    """Whether a task runs one of RQ's jobs."""
    return KNOWS_RQ and bool(job_id_of(task))


def stats_with_jobs(client: Client) -> NamespaceStats:
    """`client.stats()`, in which the queues also count the jobs that wait in RQ's queues."""
    stats = client.stats()
    return listing.add_backlog(client.engine, stats) if KNOWS_RQ else stats


def name_jobs(client: Client, tasks: list[Task]) -> list[Task]:
    """The tasks, with those of RQ's jobs under the id and the name of the job."""
    if not KNOWS_RQ or client.engine.address.kind == "cluster":
        return tasks
    return listing.name_jobs(client.engine, tasks)


def find_rq_job(client: Client, given: str, error: TaskNotFound) -> RQJob:
    """The job with an id that no task has. Raises TaskNotFound: without RQ, `error`."""
    engine = client.engine
    if "flow" in error.facts or not KNOWS_RQ or not jobs.has_rq(engine):
        raise error
    return jobs.find_job(engine, given)


def find_task_of_job(client: Client, given: str, error: TaskNotFound, *, cancel: bool) -> str:
    """The task to cancel, or else to retry, for an id that no task has. Raises also Conflict."""
    job = find_rq_job(client, given, error)
    choose = explain.task_to_cancel if cancel else explain.task_to_retry
    return choose(client.engine, job)


def show_job(cli: GlobalOptions, job: RQJob) -> None:
    """Print everything about a job but its arguments and its result, which may be pickled."""
    engine = cli.client.engine
    why = explain.explain_job(engine, job)
    if cli.json:
        print_json(job.to_json() | {"why": why})
        return
    times = {
        "created": job.created_ms,
        "enqueued": job.enqueued_ms,
        "started": job.started_ms,
        "ended": job.ended_ms,
    }
    fields = {
        "id": job.id,
        "function": job.function,
        "description": one_line(job.description),
        "queue": job.queue,
        "status": job.status,
        **{name: format_time(ms) for name, ms in times.items() if ms},
        "worker": job.worker,
        "retries left": job.retries_left,
        "task": job.task,
        "why": why,
    }
    print_fields((name, text) for name, text in fields.items() if text)
    if job.error:
        print_block("traceback", printable(job.error, keep="\n"))
