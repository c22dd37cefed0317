"""The commands that erase a job or a tenant."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import click

from coordq.interfaces.cli.click_base import CLICommand, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, ID
from coordq.interfaces.cli.shared_options import confirm, yes_option

if TYPE_CHECKING:
    from coordq import EraseReport

_options = option_group(
    option("--timeout DURATION", "How long to wait for clean-up.", type=DURATION, default="30s"),
    option("--dry-run", "Only print what would be deleted.", is_flag=True),
    yes_option,
)


@click.command("erase", cls=CLICommand, epilog="Example: coordq queue tenant erase acme")
@click.argument("name")
@_options
def erase_tenant_command(
    cli: GlobalOptions, *, name: str, timeout: float, dry_run: bool, yes: bool
) -> None:
    """Cancel a tenant's work, and delete all its data.

    Repeat the command if it is interrupted. The exit code is 1 if some data is left.

    See `client.tenants.erase` for what is deleted and what the command needs.
    """
    erase = partial(cli.client.tenants.erase, name, timeout=timeout)
    _erase(cli, f"tenant {name}", erase, dry_run=dry_run, yes=yes)


@click.command("erase", cls=CLICommand, epilog="Example: coordq task erase ID")
@click.argument("task_id", type=ID, metavar="ID")
@_options
def erase_job_command(
    cli: GlobalOptions, *, task_id: str, timeout: float, dry_run: bool, yes: bool
) -> None:
    """Cancel the whole job of a task, and delete all its data.

    If the command is interrupted, repeat it with the ID of the job. The exit code is 1 if some data
    is left.
    """
    job = cli.client.jobs.get(task_id)
    _erase(cli, f"job {job.id}", partial(job.erase, timeout=timeout), dry_run=dry_run, yes=yes)


def _erase(
    cli: GlobalOptions, owner: str, erase: Callable[..., EraseReport], *, dry_run: bool, yes: bool
) -> None:
    if dry_run:
        found = erase(dry_run=True)
        cli.print(found, f"would erase {owner} ({_counts(found)})")
        return
    if not yes:
        found = erase(dry_run=True)
        confirm(f"Erase {owner} ({_counts(found)})? This cannot be undone.", yes=False)
    report = erase()
    lines = [f"erased {owner} ({_counts(report)})", *report.problems, "Out of reach:"]
    cli.print(report, *lines, *(f"- {place}" for place in report.out_of_reach))
    if not report.is_complete:
        raise click.exceptions.Exit(1)


def _counts(report: EraseReport) -> str:
    return ", ".join(f"{kind}: {count:,}" for kind, count in report.deleted.items()) or "no data"
