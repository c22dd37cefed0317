"""`coordq rq`: takes over the jobs of RQ's queues permanently."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import redirect_stdout
from io import StringIO
from typing import TYPE_CHECKING, Final

import click

from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.rq.worker_options import url_for_rq

if TYPE_CHECKING:
    from coordq.integrations.rq.queue_mover import MoveReport, StayingJob

NAMED_MAX: Final = 10
"""Jobs that are named for each reason."""

rq_command = CLIGroup(
    "rq",
    help="Turn the jobs of RQ's queues into tasks.\n\n"
    "To run jobs as they are, in place of `rq worker`, use `coordq worker --rq QUEUES`.",
)


@rq_command.command("move")
@click.argument("queue")
@option("--to QUEUE", "The queue of the new tasks.", required=True)
@option("--dry-run", "Change nothing, and print the same report.", is_flag=True)
@option("--serializer PATH", "json, or a dotted path. Default: pickle.", default="")
def rq_move(cli: GlobalOptions, *, queue: str, to: str, dry_run: bool, serializer: str) -> None:
    """Turn the queued and scheduled jobs of one of RQ's queues into tasks, permanently.

    The function of each job is imported from this folder. Jobs that cannot become tasks stay in
    RQ, and are named with the reason. --url defaults to COORDQ_URL, RQ_REDIS_URL or
    redis://localhost:6379.

    It unpickles jobs, also with --dry-run, so whoever can write to Redis can run code here.
    With --serializer json it never unpickles.
    """
    from coordq.integrations.rq.requirements import check_rq_installed

    check_rq_installed()
    from coordq.integrations.rq.queue_mover import move_queue

    cli.url = url_for_rq(cli)
    with redirect_stdout(StringIO()):  # what imported modules print is no part of the report
        report = move_queue(cli.client.engine, queue, to=to, serializer=serializer, dry_run=dry_run)
    cli.print({**report.to_json(), "dry_run": dry_run}, *_lines(report, to, dry_run=dry_run))


def _lines(report: MoveReport, to: str, *, dry_run: bool) -> Iterator[str]:
    if dry_run:
        yield "Dry run: nothing was changed."
    verb = "Would move" if dry_run else "Moved"
    yield f"{verb} to {to}: {report.queued:,} queued, {report.scheduled:,} scheduled"
    yield from (f"  {name}: {count:,}" for name, count in report.tasks.items())
    yield (
        f"Staying in RQ: {len(report.staying):,} queued or scheduled, "
        f"{report.deferred:,} deferred, {report.started:,} started"
    )
    by_reason: dict[str, list[StayingJob]] = {}
    for job in report.staying:
        by_reason.setdefault(job.reason, []).append(job)
    for reason, jobs in by_reason.items():
        yield f"  {reason}: {len(jobs):,}"
        for job in jobs[:NAMED_MAX]:
            yield "    " + "  ".join(filter(None, (job.id, job.description, job.detail)))
        if len(jobs) > NAMED_MAX:
            yield f"    and {len(jobs) - NAMED_MAX:,} more; --json names all"
