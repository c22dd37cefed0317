"""Implements the `coordq supervisor` command."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.consensus_option import consensus_option, export_consensus_url
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.process_options import PROCESS_SECTIONS, settings_options, take_settings

_EXAMPLES: Final = """\b
Examples:
  coordq supervisor --zone rack-7
  coordq supervisor --consensus etcd://a,b,c
  coordq supervisor --dead-retention 30d --health-port 8071
"""
_SECTIONS: Final = {
    "Retention and checks": "--dead-retention --event-retention --audit-every --stuck-after",
    "Leadership": "--leader-lease --on-minority --consensus",
    **PROCESS_SECTIONS,
}


@click.command("supervisor", cls=CLICommand, sections=_SECTIONS, epilog=_EXAMPLES)
@settings_options(SupervisorSettings)
@consensus_option
def supervisor_command(cli: GlobalOptions, **options: Any) -> None:
    """Elect a leader that runs schedules, watches workers and takes back expired claims.

    Run one or more supervisors: one leads, and another takes over when it fails. The leader also
    detects network partitions, and repairs and cleans up the data in Redis. A supervisor does not
    start or restart processes: `coordq fleet up` does. Without a supervisor, workers fire
    schedules and take back expired claims themselves.
    """
    from coordq.fleet.supervisor.supervisor import run_supervisor

    fields = take_settings(SupervisorSettings, options)
    settings = SupervisorSettings(
        url=cli.url, namespace=cli.namespace, consensus=export_consensus_url(cli), **fields
    )
    raise click.exceptions.Exit(run_supervisor(settings))
