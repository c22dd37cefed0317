"""The `coordq fleet` command group, and the commands that affect all workers in a namespace."""

from __future__ import annotations

from typing import Final

import click

from coordq.base.wording import pluralize
from coordq.fleet.supervisor.membership.status import least_healthy_first
from coordq.interfaces.cli.click_base import CLICommand, CommandSpec, LazyGroup, option
from coordq.interfaces.cli.consensus_option import consensus_option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import confirm, user_name, yes_option
from coordq.interfaces.cli.views.agents import PING_COLUMNS
from coordq.interfaces.cli.views.fleet import FLEET_COLUMNS, fleet_fields
from coordq.interfaces.cli.views.table import print_fields, print_json, print_table, print_text

SECTIONS: Final = {
    "All workers of the namespace": {
        "status": CommandSpec(
            "fleet.status", "Show the leader, the health of the workers, and the mode."
        ),
        "workers": CommandSpec("work.workers", "List, drain and stop workers."),
        "ping": CommandSpec("fleet.status", "Measure the round trip to every agent."),
        "check": CommandSpec(
            "fleet.check", "Check that the fleet is ready for work, such as after a deploy."
        ),
        "forget": CommandSpec("fleet.status", "Remove a dead worker, and release its tasks."),
        "expected-size": CommandSpec("fleet.status", "Set how many workers the fleet should have."),
        "read-only": CommandSpec("fleet.status", "Stop or resume all new work in the fleet."),
        "lease-mode": CommandSpec(
            "fleet.status", "Elect leaders in Redis again, without the consensus store."
        ),
    },
    "Groups of workers on one machine": {
        "init": CommandSpec("work.init", "Create a project with one example agent."),
        "up": CommandSpec("fleet.spawner", "Run groups of workers, and restart those that crash."),
        "scale": CommandSpec("fleet.spawner", "Set the number of workers in a group."),
        "restart": CommandSpec("fleet.spawner", "Restart the workers of one or all groups."),
        "drain": CommandSpec("fleet.spawner", "Stop workers once their running tasks finish."),
        "down": CommandSpec("fleet.spawner", "Stop a fleet once its running tasks finish."),
    },
    "Communication between agents": {
        "topology": CommandSpec("fleet.topology", "Set which agents may talk to each other."),
        "breaker": CommandSpec("fleet.breakers", "Show and control circuit breakers."),
        "gossip": CommandSpec("coordination.gossip", "See which members are alive, without Redis."),
    },
}

fleet_command = LazyGroup(
    "fleet",
    sections=SECTIONS,
    no_args_is_help=True,
    help="Show and control the workers, and run groups of them.",
)


@click.command("status", cls=CLICommand)
def status_command(cli: GlobalOptions) -> None:
    """Show the leader, the health of the workers, and the mode.

    The mode is writable or read-only. A worker's health is one of these:

    \b
    healthy      Its heartbeats arrive.
    suspect      It has been silent for 2 to 3.5 heartbeat intervals.
    dead         It has been silent for 3 to 4.5 intervals.
    partitioned  It went silent together with much of its zone.
    cut-off      It does not reach Redis, but answers by gossip.
    flapping     It keeps becoming a suspect and recovering, so its
                 changes are no longer reported one by one.
    """  # noqa: D301 - click's markers
    cli.stop_waiting_for_replicas()
    status = cli.client.fleet.status()
    if cli.json:
        print_json(status)
        return
    print_fields(fleet_fields(status))
    print_text("")
    print_table(FLEET_COLUMNS, least_healthy_first(status), empty="There are no workers.")


@click.command("ping", cls=CLICommand)
@option("--timeout", "Give up waiting after this time.", type=DURATION, default="2s")
def ping_command(cli: GlobalOptions, *, timeout: float) -> None:
    """Measure the round trip to every agent.

    The exit code is 1 if a worker or one of its child processes does not reply.
    """
    pings = cli.client.fleet.ping(timeout)
    cli.print_table(pings, PING_COLUMNS, empty="There are no agents: start a worker.")
    if any(ping.silent for ping in pings):
        raise click.exceptions.Exit(1)


@click.command("forget", cls=CLICommand)
@click.argument("name")
@yes_option
def forget_command(cli: GlobalOptions, *, name: str, yes: bool) -> None:
    """Remove a dead worker, and release its tasks.

    This fails if the worker still sends heartbeats. Use `coordq fleet workers stop` instead.
    """
    confirm(f"Forget worker {name!r}? If it still runs, its tasks may run twice.", yes=yes)
    released = cli.client.fleet.forget(name, by=user_name())
    text = f"worker {name} is forgotten; {pluralize(released, 'task')} released"
    cli.print({"worker": name, "forgotten": True, "released": released}, text)


@click.command("expected-size", cls=CLICommand)
@click.argument("size", metavar="N|auto")
@consensus_option
def expected_size_command(cli: GlobalOptions, *, size: str) -> None:
    """Set how many workers the fleet should have.

    With fewer than a majority of N workers, the fleet considers itself the smaller side of a
    network partition. With "auto", N is the number of known workers.
    """
    if size != "auto" and not (size.isascii() and size.isdecimal()):
        raise click.UsageError(f"{size!r} is neither a number of workers nor auto.")
    expected = None if size == "auto" else int(size)
    cli.client.fleet.set_expected_size(expected)
    text = "the number of known workers" if expected is None else pluralize(expected, "worker")
    cli.print({"expected": expected}, f"expected size of the fleet: {text}")


@click.command("read-only", cls=CLICommand)
@click.argument("state", type=click.Choice(["on", "off"]))
@option("--reason TEXT", "Shown in the error that producers get.", default="")
def read_only_command(cli: GlobalOptions, *, state: str, reason: str) -> None:
    """Stop or resume all new work in the fleet.

    While read-only mode is on, no task is enqueued or started and no schedule fires, but running
    tasks finish. Turning it off also prevents the leader from turning it back on automatically,
    until all workers have been reachable once.
    """
    is_on = state == "on"
    changed = cli.client.fleet.set_read_only(is_on, reason, by=user_name())
    text = f"the fleet is {'read-only' if is_on else 'writable'}"
    cli.print({"read_only": is_on, "changed": changed}, text if changed else f"{text}, as before")


@click.command("lease-mode", cls=CLICommand)
@yes_option
def lease_mode_command(cli: GlobalOptions, *, yes: bool) -> None:
    """Elect leaders in Redis again, without the consensus store.

    Use this command to retire a store, or to move to another one. First stop the supervisors that
    use the store. The topology, fleet size and overrides in Redis are kept.
    """
    confirm("Leave the consensus store? During a partition, both sides could then lead.", yes=yes)
    changed = cli.client.fleet.use_lease_mode()
    text = "the fleet is in lease mode"
    cli.print({"consensus": None, "changed": changed}, text if changed else f"{text}, as before")
