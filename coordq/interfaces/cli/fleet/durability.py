"""Implements the `coordq durability` command."""

from __future__ import annotations

import click

from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.global_options import GlobalOptions


@click.command("durability", cls=CLICommand)
@click.argument("state", type=click.Choice(["auto", "on", "off"]), required=False)
def durability_command(cli: GlobalOptions, *, state: str | None) -> None:
    """Show or set whether calls wait for the replicas of Redis.

    With `auto`, the default, calls wait for the near replicas that keep up, and continue a few
    seconds after those have failed. With `on`, they wait for distant replicas too, and fail while
    there is no replica. With `off`, they never wait, so a failover can lose the last writes.

    The setting applies to all processes of the namespace, without a restart. `off` and `auto` work
    without replicas. Only `off` overrides ?durability=replicas in URLs.
    """
    from coordq.engine._sync import durability_setting
    from coordq.engine.durability import skip_replica_wait
    from coordq.interfaces.checks.durability_checks import describe_durability, durability_facts

    # Connect inside `skip_replica_wait`, which leaves the durability setting unchanged. A normal
    # connection would turn durability on if the URL contains ?durability=replicas.
    with skip_replica_wait():
        engine = cli.client.engine
    if state == "on":
        durability_setting.turn_on(engine)
    elif state == "off":
        durability_setting.turn_off(engine)
    elif state == "auto":
        durability_setting.use_default(engine)
    status = durability_setting.read_status(engine)
    _grade, text = describe_durability(status)
    cli.print(durability_facts(status), f"durability is {text}")
