"""What the commands about tasks do with RQ's jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordq.errors import TaskNotFound
from coordq.integrations.rq.model import RQJob
from coordq.integrations.rq.views._sync import explain, jobs
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.views.table import print_block, print_fields, print_json
from coordq.interfaces.cli.views.text_format import format_time, one_line, printable

if TYPE_CHECKING:
    from coordq._sync.client import Client


def find_rq_job(client: Client, given: str, error: TaskNotFound) -> RQJob:
    """The job with an id that no task has. Raises TaskNotFound: without RQ, `error`."""
    engine = client.engine
    if "flow" in error.facts or not jobs.has_rq(engine):
        raise error
    return jobs.find_job(engine, given)


def find_task_of_job(client: Client, given: str, error: TaskNotFound, *, cancel: bool) -> str:
    """The task to cancel, or else to retry, for an id that no task has. Raises also Conflict."""
    choose = explain.task_to_cancel if cancel else explain.task_to_retry
    return choose(client.engine, find_rq_job(client, given, error))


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
