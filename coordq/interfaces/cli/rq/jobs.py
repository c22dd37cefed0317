"""Prints one of RQ's jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordq.base.terminal import printable
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.views.table import print_block, print_fields, print_json
from coordq.interfaces.text_format import format_time, one_line

if TYPE_CHECKING:
    from coordq.integrations.rq.model import RQJob


def show_job(cli: GlobalOptions, job: RQJob) -> None:
    """Print everything about a job but its arguments and its result, which may be pickled."""
    from coordq.integrations.rq.views._sync.explain import explain_job

    why = explain_job(cli.client.engine, job)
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
