"""`coordq doctor`."""

from __future__ import annotations

from typing import Final

import click

from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.consensus_option import consensus_option, consensus_url
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.views.table import Cell, print_fields, print_json, print_text

_STYLES: Final = {"ok": "green", "warn": "yellow", "bad": "bold red", "info": "dim"}


@click.command("doctor", cls=CLICommand)
@option("--strict", "Treat warnings as problems.", is_flag=True)
@consensus_option
def doctor_command(cli: GlobalOptions, *, strict: bool) -> None:
    """Check the settings and the state of Redis and the fleet.

    It also checks the consensus store, if one is set. The exit code is 1 if there are problems.
    """
    from coordq.engine.durability import skip_replica_wait
    from coordq.interfaces.cli.doctor.server_checks import run_checks

    with skip_replica_wait():
        findings = list(run_checks(cli.connect, consensus_url(cli)))
    grades = {finding.grade for finding in findings}
    problem = "bad" in grades or (strict and "warn" in grades)
    if cli.json:
        print_json({"ok": not problem, "checks": findings})
    else:
        print_fields(
            (f"{finding.grade:<4} {finding.check}", Cell(finding.message, _STYLES[finding.grade]))
            for finding in findings
        )
        otherwise = "There are warnings." if "warn" in grades else "No problems found."
        print_text("There are problems." if problem else otherwise, err=True)
    if problem:
        raise click.exceptions.Exit(1)
