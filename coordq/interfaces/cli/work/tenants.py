"""`coordq queue tenant`: tenants and their shares of the queues."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.views.table import Column, Columns

if TYPE_CHECKING:
    from coordq.work.tasks.tenants.calls import TenantView

_COLUMNS: Final[Columns[TenantView]] = (
    Column("Tenant", lambda tenant: tenant.name, truncate=True),
    Column("Weight", lambda tenant: f"{tenant.weight:g}", right=True),
    Column("Started", lambda tenant: tenant.started, right=True),
    Column("Waiting", lambda tenant: tenant.backlog, right=True),
    Column(
        "Weight by queue",
        lambda tenant: ", ".join(f"{queue} {weight:g}" for queue, weight in tenant.queues.items()),
        truncate=True,
    ),
)


tenant_command = CLIGroup("tenant", help="Show tenants, and set their shares of the queues.")


@tenant_command.command("list")
def tenant_list(cli: GlobalOptions) -> None:
    """List all known tenants."""
    tenants = cli.client.tenants.list()
    empty = "There are no tenants: tasks name theirs with --tenant."
    cli.print_table(tenants, _COLUMNS, empty=empty)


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
