"""Implements the `coordq durability` command."""

from __future__ import annotations

import click

from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.global_options import GlobalOptions


@click.command("durability", cls=CLICommand)
@click.argument("state", type=click.Choice(["on", "off"]), required=False)
def durability_command(cli: GlobalOptions, *, state: str | None) -> None:
    """Show or set whether calls wait for the replicas of Redis.

    While durability is on, a failover loses nothing that coordq has acknowledged. The setting
    applies to all processes of the namespace, without a restart. Turning it off works without
    replicas, and also overrides ?durability=replicas in URLs.
    """
    from coordq.engine._sync import durability_setting
    from coordq.engine.durability import skip_replica_wait
    from coordq.interfaces.checks.durability_checks import describe_durability

    # Connect inside `skip_replica_wait`, which leaves the durability setting unchanged. A normal
    # connection would turn durability on if the URL contains ?durability=replicas.
    with skip_replica_wait():
        engine = cli.client.engine
    if state == "on":
        durability_setting.turn_on(engine)
    elif state == "off":
        durability_setting.turn_off(engine)
    status = durability_setting.read_status(engine)
    _grade, text = describe_durability(status)
    facts = {"durability": "replicas" if status.is_on else "off", "replicas": status.replicas}
    cli.print(facts, f"durability is {text}")
