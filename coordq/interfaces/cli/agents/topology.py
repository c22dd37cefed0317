"""`coordq topology`: which agents may talk to each other."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.coordination.consensus_option import (
    consensus_option,
)
from coordq.interfaces.cli.errors import PartialFailure
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, PAIR
from coordq.interfaces.cli.shared_options import reason_option, user_name
from coordq.interfaces.views.table import print_fields, print_json, print_text
from coordq.interfaces.views.topology import (
    HISTORY_COLUMNS,
    diff_fields,
    history_rows,
    metrics_fields,
    print_drawing,
    version_fields,
)
from coordq.wording import join_names

if TYPE_CHECKING:
    from coordq.client.client import Client
    from coordq.fleet.topology.diff import TopologyDiff
    from coordq.fleet.topology.store import TopologyVersion
    from coordq.fleet.topology.topology import Topology

KINDS: Final = ("mesh", "star", "ring", "tree", "groups", "graph", "auto")
_EXAMPLES: Final = """\b
Examples:
  coordq topology set star planner critic writer      # planner is the hub
  coordq topology set tree --fanout 3                 # all agents that are online
  coordq topology set graph --link ask=plan --link plan=write --one-way --acyclic
  coordq topology set auto --stable-for 2m            # changes with the fleet
  coordq topology plan ring                           # show what would change
"""
_ADAPTIVE_FIELDS: Final = {"star_max": "star_max", "tree_max": "tree_max", "stable_for": "settle_s"}
_PLURALS: Final = {"report": "reports", "group": "groups", "link": "links"}
"""Repeatable options, and the arguments for all their values."""
_topology_options = option_group(
    click.argument("kind", type=click.Choice(KINDS), required=False),
    click.argument("members", nargs=-1, metavar="[AGENT]..."),
    option(
        "--file -f",
        "Read a JSON or YAML file, as printed by `show --json`.",
        type=click.Path(path_type=Path),
    ),
    option("--hub AGENT", "star: the hub. Default: the first agent."),
    option("--fanout N", "tree: agents below each one. Default: 4.", type=int),
    option("--report AGENT=LEAD", "tree, graph: AGENT reports to LEAD.", multiple=True, type=PAIR),
    option("--group A,B,...", "groups: a group, its lead first.", multiple=True),
    option("--group-size N", "groups: agents in each group. Default: 8.", type=int),
    option("--link A=B", "graph: A and B can talk.", multiple=True, type=PAIR),
    option("--one-way", "graph: only A can send to B.", is_flag=True),
    option("--acyclic", "graph: refuse cycles.", is_flag=True),
    option("--degree-max N", "Maximum number of links of an agent.", type=int),
    option(
        "--non-members",
        "Whether agents outside the topology can talk. Default: refuse.",
        choices=("refuse", "allow"),
    ),
    option(
        "--in-flight",
        "Older messages on links that no longer exist. Default: deliver.",
        choices=("deliver", "return"),
    ),
    option("--star-max N", "auto: a star up to N agents. Default: 8.", type=int),
    option("--tree-max N", "auto: a tree up to N agents. Default: 40.", type=int),
    option(
        "--stable-for",
        "auto: change after a stable size for this time. Default: 1m.",
        type=DURATION,
    ),
)
_expected_option = option("--expected-version VERSION", "Fail if VERSION is not current.", type=int)


topology_command = CLIGroup(
    "topology", help="Set which agents may talk to each other.", epilog=_EXAMPLES
)


def _parse(
    *, kind: str | None, members: tuple[str, ...], file: Path | None, **options: Any
) -> tuple[str | Topology, tuple[str, ...] | None, dict[str, Any]]:
    """The arguments for `client.topology.set`. Raises UsageError or InvalidTopology."""
    given = {
        _PLURALS.get(name, name): value
        for name, value in options.items()
        if value not in (None, (), False)
    }
    if file is not None:
        if kind or given:
            raise click.UsageError("--file cannot be combined with other options.")
        return _read(file), None, {}
    if kind is None:
        raise click.UsageError(f"Give the kind of topology ({', '.join(KINDS)}), or --file.")
    if "groups" in given:
        given["groups"] = [text.split(",") for text in given["groups"]]
    adaptive = {field: given.pop(name) for name, field in _ADAPTIVE_FIELDS.items() if name in given}
    if adaptive and kind != "auto":
        raise click.UsageError("--star-max, --tree-max and --stable-for need the kind auto.")
    if adaptive:
        given["adapt"] = adaptive
    return kind, members or None, given


def _read(file: Path) -> Topology:
    from coordq.file_reader import as_text, parse, read_text
    from coordq.fleet.topology.topology import invalid_topology, read_topology

    try:
        fields = parse(read_text(file), ".yaml")  # or JSON, whatever its name is
    except ValueError as error:
        raise invalid_topology("form", f"{file}: {error}.") from error
    if isinstance(fields, dict) and {"version", "topology"} <= set(fields):
        fields = fields["topology"]  # from `coordq topology show --json`
    return read_topology(as_text(fields, except_keys={"one_way", "acyclic", "degree_max", "adapt"}))


@topology_command.command("set")
@_topology_options
@_expected_option
@reason_option
@consensus_option
def topology_set(
    cli: GlobalOptions, *, expected_version: int | None, reason: str, **options: Any
) -> None:
    """Set the topology.

    The members are the named agents, or all agents that are online.
    """
    topology, names, arguments = _parse(**options)
    version = cli.client.topology.set(
        topology,
        names,
        expected_version=expected_version,
        by=user_name(),
        reason=reason,
        **arguments,
    )
    _print_version(cli, version)


@topology_command.command("plan")
@_topology_options
def topology_plan(cli: GlobalOptions, **options: Any) -> None:
    """Show what `coordq topology set` would change.

    The exit code is 1 if the topology is invalid.
    """
    topology, names, arguments = _parse(**options)
    diff = cli.client.topology.plan(topology, names, **arguments)
    cli.print_fields(diff, diff_fields)
    if diff.problems:
        raise PartialFailure(1)


@topology_command.command("validate")
@_topology_options
def topology_validate(cli: GlobalOptions, **options: Any) -> None:
    """Check a topology, and show its distances and single points of failure.

    Without a kind or --file, check the current topology.
    """
    if options["kind"] is None and options["file"] is None:
        current = cli.client.topology.get().topology
        if current is None:
            print_text("no topology is set: all agents may talk to each other", err=True)
            return
        diff = cli.client.topology.plan(current)
    else:
        topology, names, arguments = _parse(**options)
        diff = cli.client.topology.plan(topology, names, **arguments)
    online = cli.client.topology.available_agents()
    _print_metrics(cli, diff, online)


def _print_metrics(cli: GlobalOptions, diff: TopologyDiff, online: list[str]) -> None:
    from coordq.fleet.topology.metrics import measure

    topology = diff.planned
    assert topology is not None
    offline = [one for one in topology.members if one not in set(online)]
    metrics = None if diff.problems else measure(topology)
    if cli.json:
        print_json(
            {
                "valid": not diff.problems,
                "problems": diff.problems,
                "metrics": metrics,
                "offline": offline,
            }
        )
    elif metrics is None:
        for one in diff.problems:
            print_text(f"{one.rule}: {one.message}")
    else:
        print_fields([("valid", topology.describe()), *metrics_fields(metrics)])
        if offline:
            print_text(f"offline: {join_names(offline)}", err=True)
    if metrics is None:
        raise PartialFailure(1)


@topology_command.command("show")
@option("--version VERSION", "Show this earlier version.", type=int)
def topology_show(cli: GlobalOptions, *, version: int | None) -> None:
    """Draw the current topology."""
    shown = cli.client.topology.get() if version is None else _find_version(cli.client, version)
    if cli.json:
        print_json(shown)
        return
    print_fields(version_fields(shown))
    if shown.topology is not None:
        print_text("")
        print_drawing(shown.topology)


def _find_version(client: Client, number: int) -> TopologyVersion:
    from coordq.errors import TopologyNotFound

    versions = client.topology.history()
    for one in versions:
        if one.version == number:
            return one
    kept = ", ".join(str(one.version) for one in versions) or "none yet"
    raise TopologyNotFound(f"Version {number} is not kept; there are: {kept}.", version=number)


@topology_command.command("history")
def topology_history(cli: GlobalOptions) -> None:
    """List the last versions of the topology, the newest first."""
    versions = cli.client.topology.history()
    empty = "No topology has been set yet."
    cli.print_table(versions, HISTORY_COLUMNS, history_rows, empty=empty)


@topology_command.command("restore")
@click.argument("version", type=int)
@_expected_option
@consensus_option
def topology_restore(cli: GlobalOptions, *, version: int, expected_version: int | None) -> None:
    """Set an earlier version of the topology again."""
    restored = cli.client.topology.restore(
        version, expected_version=expected_version, by=user_name()
    )
    _print_version(cli, restored)


@topology_command.command("clear")
@_expected_option
@reason_option
@consensus_option
def topology_clear(cli: GlobalOptions, *, expected_version: int | None, reason: str) -> None:
    """Remove the topology: all agents may talk to each other."""
    version = cli.client.topology.clear(
        expected_version=expected_version, by=user_name(), reason=reason
    )
    _print_version(cli, version)


def _print_version(cli: GlobalOptions, version: TopologyVersion) -> None:
    text = "none" if version.topology is None else version.topology.describe()
    cli.print(version, f"topology version {version.version}: {text}")
