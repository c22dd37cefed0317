"""`coordq queue`: show, pause, configure and purge queues."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.base.durations import format_duration
from coordq.base.wording import pluralize
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, SIZE
from coordq.interfaces.cli.shared_options import confirm, yes_option
from coordq.interfaces.cli.views.tasks import QUEUE_COLUMNS, queue_fields
from coordq.interfaces.cli.work.audit import audit_command
from coordq.interfaces.cli.work.limits import limit_command
from coordq.interfaces.cli.work.tenants import tenant_command
from coordq.interfaces.text_format import format_number

AMOUNT: Final = click.IntRange(min=0)

queue_command = CLIGroup(
    "queue",
    help="Manage queues, with their limits and tenants.",
    commands=[limit_command, tenant_command, audit_command],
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
    """Start no more tasks of a queue; running ones continue."""
    queue = cli.client.queues.pause(name)
    cli.print(queue, f"queue {name} is paused; running tasks continue")


@queue_command.command("resume")
@click.argument("name")
def queue_resume(cli: GlobalOptions, *, name: str) -> None:
    """Resume a paused queue."""
    queue = cli.client.queues.resume(name)
    cli.print(queue, f"queue {name} is resumed")


@queue_command.command("set")
@click.argument("name")
@option("--max-backlog N", "The queue is full at a backlog of N tasks. 0: no limit.", type=AMOUNT)
@option(
    "--resume-at N",
    "A full queue takes tasks again at a backlog of N. Default: 80 % of --max-backlog.",
    type=AMOUNT,
)
@option("--max-bytes", "Limit for the arguments of the backlog. 0: no limit.", type=SIZE)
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
    """Cancel all ready and scheduled tasks of a queue; running ones continue."""
    backlog = format_number(cli.client.queues.get(name).backlog)
    confirm(f"Cancel the {backlog} ready and scheduled tasks of queue {name!r}?", yes=yes)
    cancelled = cli.client.queues.purge(name)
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
