"""`coordq fleet up`, and the commands that control it: `scale`, `restart`, `drain` and `down`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand, option, option_group
from coordq.interfaces.cli.consensus_option import consensus_option, export_consensus_url
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.process_options import log_options
from coordq.interfaces.cli.views.table import Column, Columns

if TYPE_CHECKING:
    from coordq.fleet.spawner.fleet_file import FleetFile
    from coordq.fleet.spawner.launch_spec import FleetSettings

FILE: Final = "fleet.toml"
_EXAMPLES: Final = """\b
A fleet file:
  [groups.mail]
  targets = ["./workers"]
  queues = ["urgent:3", "mail"]
  min = 1
  max = 8
"""
_control_options = option_group(
    option("--name", "Name of the fleet, if several run.", default=""),
    option("--timeout", "How long to wait. A timeout cancels nothing.", type=DURATION),
)


@click.command("up", cls=CLICommand, epilog=_EXAMPLES)
@click.argument("file", type=click.Path(path_type=Path), default=FILE)
@option("--name", "Name of the fleet. Default: as in the file, or the host's name.", default="")
@option("--check", "Only check the file.", is_flag=True)
@consensus_option
@log_options
def up_command(
    cli: GlobalOptions, *, file: Path, name: str, check: bool, **log_settings: Any
) -> None:
    """Run groups of workers, and restart those that crash.

    FILE describes the groups; the default is fleet.toml. On SIGTERM, all workers finish their
    running tasks and exit.

    \f

    ### Restarts

    The delay before the restart of a crashed worker doubles each time, and by default the fleet
    gives up after five restarts in a minute. If this command itself is killed, its workers finish
    their tasks and exit.

    ### Releases

    If FILE is reached through a link, every worker that starts after the link has moved runs the
    new release. If the fleet was started from a virtual environment inside the release, the worker
    uses the new release's environment.

    The command keeps the environment that it was started with, and its workers inherit it. So leave
    COORDQ_RELEASE unset if you deploy with `coordq fleet restart`. Once the link has moved, workers
    use the hash of their code as their release in any case.

    ### Autoscaling

    Tasks do not count as load if more workers would not help them. That applies to tasks that wait
    for a concurrency limit, a rate, a quota or their turn in an ordered key, to those of a paused
    limit or queue, and to those that the group has no handler for. For a backlog of more than a few
    hundred tasks, the load is an estimate.

    With `min = 0`, the first task or message starts a worker at once. A listener with `fanout=True`
    and a listener for coordq's own events do not wake a group, so a group with such a listener
    needs `min = 1`. A warning names these listeners.

    When a group shrinks, idle workers stop first. A busy worker that is no longer needed claims
    nothing more, and `coordq fleet status` shows it as `finishing`. If the load returns meanwhile,
    that worker claims again, so scaling never takes a group above `max`.

    If several machines run the same file, each group counts the tasks and messages that it is
    handling, and all the work that waits.
    """  # noqa: D301 - click's markers
    from coordq.base import settings
    from coordq.fleet.spawner.fleet_file import read_file
    from coordq.fleet.spawner.fleet_file_fields import check_short_name
    from coordq.fleet.spawner.launch_spec import FleetSettings
    from coordq.fleet.spawner.release_links import fleet_folder
    from coordq.fleet.spawner.spawner import check_targets, host_name, run_fleet

    fleet = read_file(file, settings.environment())
    # Options override the file.
    fleet_settings = FleetSettings(
        fleet=check_short_name("fleet", name) if name else fleet.name or host_name(),
        folder=fleet_folder(file),
        url=fleet.url if cli.url is None else cli.url,
        namespace=cli.namespace or fleet.namespace,
        consensus=export_consensus_url(cli, fleet.consensus),
        **log_settings,
    )
    check_targets(fleet, fleet_settings)
    if check:
        _print_groups(cli, fleet, fleet_settings)
        return
    raise click.exceptions.Exit(run_fleet(fleet, fleet_settings, file_name=file.name))


def _print_groups(cli: GlobalOptions, fleet: FleetFile, settings: FleetSettings) -> None:
    """Print the groups that a valid file describes."""
    from coordq.fleet.spawner.launch_spec import launch_specs

    groups = [
        {
            "name": spec.group,
            "min": spec.scaling_rule.min_workers if spec.scaling_rule else spec.size,
            "max": spec.scaling_rule.max_workers if spec.scaling_rule else spec.size,
            "processes": spec.processes,
            "queues": list(spec.queues),
        }
        for spec in launch_specs(fleet, settings)
    ]
    if cli.json:
        cli.print({"name": settings.fleet, "groups": groups}, "")
    else:
        cli.print_table(groups, _COLUMNS, empty="The file has no groups.")


def _size(group: dict[str, Any]) -> str:
    upper_bound = "" if group["min"] == group["max"] else f" to {group['max']}"
    return f"{group['min']}{upper_bound}"


_COLUMNS: Final[Columns[dict[str, Any]]] = (
    Column("Group", lambda group: group["name"]),
    Column("Workers", _size, right=True),
    Column("Queues", lambda group: ", ".join(group["queues"]) or "-", truncate=True),
)


@click.command("scale", cls=CLICommand)
@click.argument("sizes", nargs=-1, required=True, metavar="GROUP=N...")
@_control_options
def scale_command(cli: GlobalOptions, *, sizes: tuple[str, ...], **fleet: Any) -> None:
    """Set the number of workers in a group.

    Idle workers stop first. Busy ones finish their tasks, however long that takes.

    A group with `min` and `max` continues scaling from the number that you set.
    """
    wanted: dict[str, int] = {}
    for pair in sizes:
        group, equals, number = pair.partition("=")
        if not (group and equals and number.isascii() and number.isdecimal()):
            raise click.UsageError(f"{pair!r} is not of the form group=number, such as mail=4.")
        if group in wanted:
            raise click.UsageError(f"The size of {group!r} is given twice.")
        try:
            wanted[group] = int(number)
        except ValueError:  # int() rejects strings with thousands of digits.
            raise click.UsageError(f"The size of {group!r} has too many digits.") from None
    _send(cli, {"do": "scale", "sizes": wanted}, **fleet)


@click.command("restart", cls=CLICommand)
@click.argument("group", default="")
@option("--rolling", "Restart one worker at a time, waiting until each is ready.", is_flag=True)
@_control_options
def restart_command(cli: GlobalOptions, *, group: str, rolling: bool, **fleet: Any) -> None:
    """Restart the workers of one or all groups.

    Workers finish their running tasks first. Tasks still running after drain_timeout are requeued.

    For a group without workers, the command loads the new code once, and fails if that is broken.
    It does not read the fleet file again, and warns if the file has changed.
    """
    _send(cli, {"do": "restart", "group": group, "rolling": rolling}, **fleet)


@click.command("drain", cls=CLICommand)
@click.argument("group", default="")
@_control_options
def drain_command(cli: GlobalOptions, *, group: str, **fleet: Any) -> None:
    """Stop workers once their running tasks finish.

    Without GROUP, this stops all groups. They stay stopped until you run `coordq fleet scale`.
    """
    _send(cli, {"do": "drain", "group": group}, **fleet)


@click.command("down", cls=CLICommand)
@_control_options
def down_command(cli: GlobalOptions, **fleet: Any) -> None:
    """Stop a fleet once its running tasks finish."""
    _send(cli, {"do": "down"}, **fleet)


def _send(cli: GlobalOptions, command: dict[str, Any], *, name: str, timeout: float | None) -> None:
    from coordq.interfaces.cli.fleet.spawner_requests import send_fleet_command

    fleet, text = send_fleet_command(
        cli.client.engine, command, fleet=name, timeout_s=timeout, on_progress=cli.print_note
    )
    cli.print({"fleet": fleet, "command": command["do"], "result": text}, f"fleet {fleet}: {text}")
