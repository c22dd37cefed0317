"""`coordq fleet topology`: which agents may talk to each other."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.file_reader import as_text, parse, read_text
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.consensus_option import consensus_option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import PAIR
from coordq.interfaces.cli.shared_options import given_options, reason_option, user_name
from coordq.interfaces.cli.views.table import (
    Cell,
    print_branch,
    print_fields,
    print_json,
    print_text,
)
from coordq.interfaces.cli.views.topology import draw, version_fields

if TYPE_CHECKING:
    from coordq.fleet.topology.calls import TopologyVersion
    from coordq.fleet.topology.model import Topology

KINDS: Final = ("mesh", "star", "ring", "tree", "groups", "graph", "auto")
_EXAMPLES: Final = """\b
Examples:
  coordq fleet topology set star planner critic writer      # planner is the hub
  coordq fleet topology set tree --fanout 3                 # all agents that are online
  coordq fleet topology set graph --link ask=plan --link plan=write --one-way --acyclic
  coordq fleet topology set auto                            # changes with the fleet
"""
_SET_SECTIONS: Final = {
    "Everyday options": "--file --non-members --reason",
    "Stars, trees and groups": "--hub --fanout --report --group --group-size",
    "Links": "--link --one-way --acyclic",
}
_expected_option = option("--expected-version VERSION", "Fail if VERSION is not current.", type=int)


topology_command = CLIGroup(
    "topology", help="Set which agents may talk to each other.", epilog=_EXAMPLES
)


def _read(file: Path) -> Topology:
    from coordq.fleet.topology.model import invalid_topology, read_topology

    try:
        # The YAML parser also reads JSON, so the file's extension does not matter.
        fields = parse(read_text(file), ".yaml")
    except ValueError as error:
        raise invalid_topology("form", f"{file}: {error}.") from error
    if isinstance(fields, dict) and {"version", "topology"} <= set(fields):
        fields = fields["topology"]  # Accept the output of `coordq fleet topology show --json`.
    return read_topology(as_text(fields, except_keys={"one_way", "acyclic", "adapt"}))


@topology_command.command("set", sections=_SET_SECTIONS)
@click.argument("kind", type=click.Choice(KINDS), required=False)
@click.argument("members", nargs=-1, metavar="[AGENT]...")
@option(
    "--file -f",
    "Read a JSON or YAML file, as printed by `show --json`. It can hold every setting.",
    type=click.Path(path_type=Path),
)
@option("--hub AGENT", "star: the hub. Default: the first agent.")
@option("--fanout N", "tree: agents below each one. Default: 4.", type=int)
@option("--report AGENT=LEAD", "tree, graph: AGENT reports to LEAD.", multiple=True, type=PAIR)
@option("--group A,B,...", "groups: a group, its lead first.", multiple=True)
@option("--group-size N", "groups: agents in each group. Default: 8.", type=int)
@option("--link A=B", "graph: A and B can talk.", multiple=True, type=PAIR)
@option("--one-way", "graph: only A can send to B.", is_flag=True)
@option("--acyclic", "graph: reject cycles.", is_flag=True)
@option(
    "--non-members",
    "Whether agents outside the topology can talk. Default: unchanged, initially refuse.",
    choices=("refuse", "allow"),
)
@_expected_option
@reason_option
@consensus_option
def topology_set(
    cli: GlobalOptions,
    *,
    kind: str | None,
    members: tuple[str, ...],
    file: Path | None,
    **options: Any,
) -> None:
    """Set the topology.

    The members are the named agents, or all agents that are online. An invalid topology is
    rejected, and the current topology stays in effect.
    """
    change = {name: options.pop(name) for name in ("expected_version", "reason")}
    chosen = {name: value for name, value in options.items() if value not in (None, (), False)}
    shape = given_options(chosen, report="reports", group="groups", link="links")
    if file is not None and (kind or shape):
        raise click.UsageError("--file cannot be combined with other options.")
    topology = kind if file is None else _read(file)
    if topology is None:
        raise click.UsageError(f"Give the kind of topology ({', '.join(KINDS)}), or --file.")
    if "groups" in shape:
        shape["groups"] = [text.split(",") for text in shape["groups"]]
    version = cli.client.topology.set(topology, members or None, by=user_name(), **change, **shape)
    _print_version(cli, version)


@topology_command.command("show")
def topology_show(cli: GlobalOptions) -> None:
    """Draw the current topology."""
    shown = cli.client.topology.get()
    if cli.json:
        print_json(shown)
        return
    print_fields(version_fields(shown))
    if shown.topology is not None:
        print_text("")
        for branches, agent, note in draw(shown.topology):
            print_branch(branches, Cell(agent), note)


@topology_command.command("clear")
@_expected_option
@reason_option
@consensus_option
def topology_clear(cli: GlobalOptions, **options: Any) -> None:
    """Remove the topology: all agents may talk to each other."""
    version = cli.client.topology.clear(by=user_name(), **options)
    _print_version(cli, version)


def _print_version(cli: GlobalOptions, version: TopologyVersion) -> None:
    text = "none" if version.topology is None else version.topology.describe()
    cli.print(version, f"topology version {version.version}: {text}")
