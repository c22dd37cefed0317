"""`coordq queue`: show, pause, configure, purge and audit queues, and share them among tenants."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.durations import format_duration
from coordq.base.wording import did_you_mean, pluralize
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, SIZE
from coordq.interfaces.cli.shared_options import confirm, yes_option
from coordq.interfaces.cli.views.table import Column, Columns, print_json, print_table, print_text
from coordq.interfaces.cli.views.tasks import AUDIT_COLUMNS, QUEUE_COLUMNS, queue_fields
from coordq.interfaces.cli.work.erase import erase_tenant_command
from coordq.interfaces.cli.work.limits import limit_command
from coordq.interfaces.text_format import describe_dependents, format_number

if TYPE_CHECKING:
    from coordq.work.tasks.tenants.calls import TenantView

AMOUNT: Final = click.IntRange(min=0)

tenant_command = CLIGroup(
    "tenant",
    help="Show tenants, set their shares of the queues, and erase them.",
    commands=[erase_tenant_command],
)
queue_command = CLIGroup(
    "queue",
    help="Manage queues, with their limits and tenants.",
    commands=[limit_command, tenant_command],
)


@queue_command.command("list")
def queue_list(cli: GlobalOptions) -> None:
    """List the queues with their counters and settings."""
    queues = cli.client.queues.list()
    cli.print_table(queues, QUEUE_COLUMNS, empty="No queue has been used yet.")


@queue_command.command("show")
@click.argument("name")
def queue_show(cli: GlobalOptions, *, name: str) -> None:
    """Show the settings and counters of a queue."""
    cli.print_fields(cli.client.queues.get(name), queue_fields)


@queue_command.command("pause")
@click.argument("name")
def queue_pause(cli: GlobalOptions, *, name: str) -> None:
    """Stop starting tasks from a queue; running tasks continue."""
    known = {queue.name for queue in cli.client.queues.list()}
    for worker in cli.client.workers.list():
        known.update(worker.typed_info.queues)
    queue = cli.client.queues.pause(name)
    if name not in known:
        hint = did_you_mean(name, known) or "."
        print_text(f"coordq: No task or worker has used a queue {name!r}{hint}", err=True)
    cli.print(queue, f"queue {name} is paused; running tasks continue")


@queue_command.command("resume")
@click.argument("name")
def queue_resume(cli: GlobalOptions, *, name: str) -> None:
    """Resume a paused queue."""
    queue = cli.client.queues.resume(name)
    cli.print(queue, f"queue {name} is resumed")


@queue_command.command("set")
@click.argument("name")
@option("--max-backlog N", "Maximum number of tasks in the backlog; 0 means no limit.", type=AMOUNT)
@option(
    "--resume-at N",
    "A full queue reopens when its backlog drops to N. Default: 80 % of --max-backlog.",
    type=AMOUNT,
)
@option("--max-bytes", "Maximum size of the backlog's arguments; 0 means no limit.", type=SIZE)
@option(
    "--strict-priority/--aged",
    "Always run higher priorities first, or let waiting raise a task's priority.",
    default=None,
)
@option(
    "--fair/--in-order",
    "Let tenants take turns by weight, or run the oldest task first.",
    default=None,
)
def queue_set(cli: GlobalOptions, *, name: str, **settings: Any) -> None:
    """Set the limits of a queue and the order of its tasks."""
    if all(value is None for value in settings.values()):
        raise click.UsageError(
            "There is nothing to set: give --max-backlog, --resume-at, --max-bytes, "
            "--strict-priority, --aged, --fair or --in-order."
        )
    cli.client.queues.set(name, **settings)
    cli.print_fields(cli.client.queues.get(name), queue_fields)


@queue_command.command("purge")
@click.argument("name")
@yes_option
def queue_purge(cli: GlobalOptions, *, name: str, yes: bool) -> None:
    """Cancel all ready, scheduled and held tasks of a queue; running ones continue.

    Their arguments and steps are deleted, so they cannot be retried.
    """
    selected = cli.client.queues.backlog_ids(name)
    backlog = format_number(len(selected))
    tasks = f"{backlog} ready, scheduled and held tasks of queue {name!r}"
    also = "" if yes else describe_dependents(len(cli.client.queues.dependent_ids(selected)))
    confirm(f"Cancel the {tasks}? They cannot be retried.{also}", yes=yes)
    cancelled = cli.client.queues.purge(name, selected)
    text = f"cancelled {pluralize(cancelled, 'task')} of queue {name}"
    cli.print({"queue": name, "cancelled": cancelled}, text)


@queue_command.command("blob-retention")
@click.argument("duration", type=DURATION, required=False)
def queue_blob_retention(cli: GlobalOptions, *, duration: float | None) -> None:
    """Show or set how long large values are kept for backups.

    Choose a DURATION, such as 8d, that is longer than the age of your oldest backup of Redis. It
    applies to all queues of the namespace, and 0 turns it off.
    """
    if duration is not None:
        cli.client.queues.set_blob_retention(duration)
    retention_s = cli.client.queues.blob_retention()
    when = format_duration(retention_s * 1000) if retention_s else "soon"
    cli.print({"retention_s": retention_s}, f"large values are deleted {when} after their tasks")


@queue_command.command("audit")
@option("--repair", "Repair the problems, and report them as events.", is_flag=True)
def queue_audit(cli: GlobalOptions, *, repair: bool) -> None:
    """Check the data in Redis for inconsistencies, and repair them.

    This compares every task with the queues, leases and counters, and is safe while tasks run. The
    leading supervisor does the same slowly in the background. The exit code is 1 if there are
    problems that were not repaired.
    """
    from coordq.work.tasks.audit._sync.api import Audit

    if not repair:
        cli.stop_waiting_for_replicas()
    engine = cli.client.engine
    reports = [Audit(engine, shard, dry_run=not repair).run() for shard in range(engine.shards)]
    findings = [finding for report in reports for finding in report.findings]
    unsettled = sorted({name for report in reports for name in report.unsettled})
    tasks = sum(report.tasks for report in reports)
    if cli.json:
        outcome = {"tasks": tasks, "findings": findings, "repaired": repair, "unsettled": unsettled}
        print_json(outcome)
    else:
        result = "no problems"
        if findings:
            print_table(AUDIT_COLUMNS, findings)
            result = pluralize(len(findings), "problem")
            result += ", now repaired" if repair else ". Repair them: coordq queue audit --repair"
        print_text(f"Checked {pluralize(tasks, 'task')}: {result}", err=True)
        for name in unsettled:
            print_text(
                f"The counters of queue {name!r} could not be checked, because the queue is large "
                "and changed during the check. They were not changed.",
                err=True,
            )
    if findings and not repair:
        raise click.exceptions.Exit(1)


def _queue_weights(tenant: TenantView) -> str:
    return ", ".join(f"{queue} {weight:g}" for queue, weight in tenant.queues.items())


_TENANT_COLUMNS: Final[Columns[TenantView]] = (
    Column("Tenant", lambda tenant: tenant.name, truncate=True),
    Column("Weight", lambda tenant: f"{tenant.weight:g}", right=True),
    Column("Started", lambda tenant: tenant.started, right=True),
    Column("Waiting", lambda tenant: tenant.backlog, right=True),
    Column("Scheduled", lambda tenant: tenant.scheduled, right=True),
    Column("Weight by queue", _queue_weights, truncate=True),
)


@tenant_command.command("list")
def tenant_list(cli: GlobalOptions) -> None:
    """List all known tenants, with their weights and their ready and scheduled tasks."""
    tenants = cli.client.tenants.list()
    empty = "There are no tenants: tasks name theirs with --tenant."
    cli.print_table(tenants, _TENANT_COLUMNS, empty=empty)


@tenant_command.command("weight")
@click.argument("name")
@click.argument("weight", type=float)
@option("--queue -q NAME", "Only for this queue. Default: for all.", default="")
def tenant_weight(cli: GlobalOptions, *, name: str, weight: float, queue: str) -> None:
    """Set the share of a tenant, relative to other tenants.

    WEIGHT is from 0.001 to 1000. Tenants without a weight have 1.
    """
    tenant = cli.client.tenants.set_weight(name, weight, queue=queue)
    where = f" in queue {queue}" if queue else ""
    cli.print(tenant, f"tenant {name} has the weight {weight:g}{where}")
