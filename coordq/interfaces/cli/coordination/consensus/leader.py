"""`coordq consensus leader`."""

from __future__ import annotations

from typing import Any

import click

from coordq.errors import NotFound
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.consensus_option import consensus_option, open_consensus, timeout_option
from coordq.interfaces.cli.global_options import GlobalOptions


@click.command("leader", cls=CLICommand)
@click.argument("name")
@option("--stale", "Read without a majority. The answer may be out of date.", is_flag=True)
@option("--group NAME", "A group with its own keys, logs and leaders; eu/west is within eu.")
@consensus_option
@timeout_option(10)
def leader_command(cli: GlobalOptions, *, name: str, stale: bool, **store: Any) -> None:
    """Show the last winner of an election, and its epoch.

    A leader that has died is shown until another is elected.
    """
    leader = open_consensus(cli, **store).leader(name, stale=stale)
    if leader is None:
        raise NotFound(f"The election {name!r} has no leader. Start a candidate.", name=name)
    fields = {"holder": leader.holder, "epoch": str(leader.epoch), "lease": f"{leader.lease:g} s"}
    cli.print_fields(leader, lambda _: list(fields.items()))
