"""Implements the `coordq fleet gossip` command."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import click

from coordq.base import clock, settings
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.views.table import Cell, Column, Columns

if TYPE_CHECKING:
    from coordq.coordination.gossip.local_member import LocalMember
    from coordq.coordination.gossip.model import GossipMember

_seeds_option = option(
    "--seeds HOST:PORT,...", "Members to join, also COORDQ_GOSSIP. Default: ask Redis.", default=""
)


@click.group("gossip", cls=CLIGroup)
def gossip_command(_cli: GlobalOptions) -> None:
    """See which members are alive, without Redis.

    These commands join the gossip cluster temporarily. They need the shared key, either in
    COORDQ_GOSSIP_KEY or in the file that COORDQ_GOSSIP_KEY_FILE names.
    """


@gossip_command.command("key")
def gossip_key(cli: GlobalOptions) -> None:
    """Print a new secret key, to be shared by all members."""
    from coordq.coordination.gossip.keyring import new_key

    key = new_key()
    cli.print({"key": key}, key)


@gossip_command.command("members")
@option("--zone", "Only members of this zone.")
@option("--capability", "Only members with this capability.")
@_seeds_option
def gossip_members(
    cli: GlobalOptions, *, zone: str | None, capability: str | None, seeds: str
) -> None:
    """List the members that are alive or suspected."""
    own = _join(cli, seeds)
    members = own.members(zone=zone, capability=capability)
    others = [member for member in members if member.name != own.node.name]
    cli.print_table(others, _COLUMNS, empty="There are no such members.")


@gossip_command.command("events")
@option("--timeout", "Exit after this time. Default: never.", type=DURATION)
@_seeds_option
def gossip_events(cli: GlobalOptions, *, timeout: float | None, seeds: str) -> None:
    """Print membership changes and broadcasts as they arrive."""
    from coordq.coordination.gossip.model import GossipEvent

    subscription = _join(cli, seeds).node.subscribe(wait_s=0.2)
    deadline = clock.monotonic() + (math.inf if timeout is None else timeout)
    while clock.monotonic() < deadline:
        event = subscription.receive()
        if isinstance(event, GossipEvent):
            detail = event.to_json()["data"] if event.kind == "broadcast" else _pairs(event.member)
            cli.print_item(event, (event.kind, event.member.name, detail))


@gossip_command.command("rotate-key")
@option("--timeout", "How long each phase waits for the members.", type=DURATION, default="2m")
@_seeds_option
def gossip_rotate_key(cli: GlobalOptions, *, timeout: float, seeds: str) -> None:
    """Replace the shared key without stopping the members.

    This rewrites COORDQ_GOSSIP_KEY_FILE three times, and each time waits until all members have
    read it. Copy the file to machines that do not share it. An interrupted rotation is safe, and
    this command continues it.

    \f
    The file first has `OLD next:NEW`, so members send with the old key and accept both. Then it has
    `NEW previous:OLD`, so they send with the new key. In the end it has only `NEW`. Copy the file
    after each of these steps. Keys are never sent by gossip, where somebody who has stolen the old
    key could read the new one.

    If the command times out, it names the members that are behind. To shut out a member that will
    not follow, write the three steps into the file yourself.
    """  # noqa: D301 - click's markers
    from coordq.coordination.gossip.key_rotation import rotate_key

    own = _join(cli, seeds)
    rotate_key(own, timeout_s=timeout, on_progress=cli.print_note)
    key_id = own.node.key_ids()[0]
    cli.print({"key_id": key_id}, f"all live members use only the new key, whose id is {key_id}")


def _join(cli: GlobalOptions, seeds_option: str) -> LocalMember:
    """Joins the gossip cluster until the command exits. Redis is used only if no seeds are set."""
    from coordq.base.addresses import parse_seeds
    from coordq.coordination.gossip.local_member import LocalMember
    from coordq.coordination.gossip.seed_reader import read_seeds

    redis = cli.address
    seeds = parse_seeds(seeds_option or settings.get("GOSSIP", ""))
    member = LocalMember.join_as_client(redis.namespace, seeds, lambda: read_seeds(redis))
    click.get_current_context().call_on_close(member.close)
    return member


def _state(member: GossipMember) -> Cell:
    state = "cut-off" if member.cut_off and member.state == "alive" else member.state
    return Cell(state, "green" if state == "alive" else "yellow")


def _pairs(member: GossipMember, *omitted: str) -> str:
    pairs = sorted(member.metadata.items())
    return " ".join(f"{key}={value}" for key, value in pairs if key not in omitted) or "-"


_COLUMNS: Final[Columns[GossipMember]] = (
    Column("Member", lambda member: member.name),
    Column("Kind", lambda member: member.kind, drop=3),
    Column("State", _state),
    Column("Address", lambda member: member.address, drop=2),
    Column("Zone", lambda member: member.zone or "-", drop=1),
    Column("Metadata", lambda member: _pairs(member, "kind", "zone"), truncate=True),
)
