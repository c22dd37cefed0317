"""`coordq bus delivery`: what became of a message."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import click

from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.views.table import Column, Row, print_json
from coordq.interfaces.views.text_format import one_line

if TYPE_CHECKING:
    from coordq.bus.delivery_report import GroupDelivery

_COLUMNS: Final = (
    Column("Group"),
    Column("State"),
    Column("Consumer", truncate=True),
    Column("Deliveries", right=True, drop=1),
    Column("Reason", truncate=True),
)


@click.command("delivery", cls=CLICommand)
@click.argument("message_id", metavar="ID")
@option("--wait", "Wait so long for all groups; exit with 1 unless all acknowledge.", type=DURATION)
def bus_delivery(cli: GlobalOptions, *, message_id: str, wait: float | None) -> None:
    """Show who has acknowledged a message, holds it, or gave it up."""
    report = cli.client.bus.delivery(message_id, wait=wait)
    if cli.json:
        print_json(report)
    else:
        cli.print_table(report.groups, _COLUMNS, _rows, empty="")
    if wait is not None and report.missing:
        raise click.exceptions.Exit(1)


def _rows(groups: Iterable[GroupDelivery]) -> Iterable[Row]:
    for one in groups:
        deliveries = "-" if one.deliveries is None else str(one.deliveries)
        yield one.group, one.state, one.consumer or "-", deliveries, one_line(one.reason) or "-"
