"""`coordq consensus`: commands for the consensus store, its voters and its elections."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.errors import NoMajority, NotFound
from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.consensus_option import consensus_option
from coordq.interfaces.cli.coordination.advise import advise_command
from coordq.interfaces.cli.coordination.consensus.dev import dev_command
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import confirm, yes_option
from coordq.interfaces.cli.views.table import (
    Cell,
    Column,
    Columns,
    print_json,
    print_table,
    print_text,
)

if TYPE_CHECKING:
    from coordq.coordination.consensus._sync.api import ConsensusGroup
    from coordq.coordination.consensus.model import ConsensusStatus, VoterStatus

consensus_command = CLIGroup(
    "consensus",
    commands=[dev_command, advise_command],
    help="Show the consensus store and its leaders, and change its voters.",
    epilog="The store is the etcd of --consensus, or else the namespace's Redis. Exit codes: 3 no "
    "such leader, 4 no majority or an unknown outcome, 5 a conflict or another refusal.",
)
consensus_option(consensus_command)

_timeout_option = partial(option, "--timeout", "How long to wait for the store.", type=DURATION)
_change_options = option_group(consensus_option, _timeout_option(default="120s"))


@consensus_command.command("status")
@consensus_option
@_timeout_option(default="3s")
def status_command(cli: GlobalOptions, *, timeout: float) -> None:
    """Show whether the store has a majority.

    Failed voters are listed with advice. The exit code is 4 without a majority.

    \f
    ### When etcd is full

    If etcd is full, take the revision from the output of `etcdctl endpoint status
    --write-out=json`. Then run `etcdctl compact REVISION`, `etcdctl defrag --cluster` and `etcdctl
    alarm disarm`.

    etcd keeps every old version of a key, and a leader rewrites its key several times in each
    lease. coordq never compacts etcd itself, since other programs may need that history. `coordq
    doctor` reports an etcd that has never compacted a long history or uses half of its quota, and
    so do the alerts `CoordqEtcdNotCompacted` and `CoordqEtcdNearlyFull`.

    ### Versions of etcd

    The store rejects versions of etcd before 3.4, and also 3.5.0 to 3.5.2, which can lose committed
    writes. Versions before 3.4.42, 3.5.28 and 3.6.9 can serve stale reads after a member was
    paused, although coordq works around this. Without pre-vote, a member that returns from a
    partition forces an election.

    ### Redis and etcd

    Redis records the address of etcd at the first write, and `coordq fleet lease-mode` removes that
    record. After that command, or after Redis is emptied, Redis accepts other leaders until etcd's
    leader reaches it.

    The side of a partition without a majority becomes read-only only after some seconds, and only
    if it has a worker or supervisor. Tasks that it accepted until then can be lost, and messages
    are not stopped.
    """  # noqa: D301 - click's markers
    status = _open_store(cli, timeout).status(timeout=timeout)
    _print_status(cli, status)
    if not status.has_majority:
        raise click.exceptions.Exit(NoMajority.exit_code)


@consensus_command.command("add")
@click.argument("address")
@_change_options
def add_command(cli: GlobalOptions, *, address: str, timeout: float) -> None:
    """Add a voter, which catches up before it votes.

    ADDRESS is the client address of the new etcd member, as HOST:PORT. This prints the command
    that starts the member, and waits for it. If this command is interrupted, run it again.

    The member's peer URL uses the port after its client port, unless you write the address as
    `HOST:2379=https://PEER:2380`. To use an address again, remove its member, delete its data
    directory, and add it.
    """
    store = _open_store(cli, timeout)
    store.add_voter(address, timeout=timeout)
    _print_change(cli, store.status())


@consensus_command.command("replace")
@click.argument("old")
@click.argument("new")
@_change_options
def replace_command(cli: GlobalOptions, *, old: str, new: str, timeout: float) -> None:
    """Replace a voter with a new one, which catches up first.

    NEW is the new member's client address. If this command is interrupted, run it again.
    """
    store = _open_store(cli, timeout)
    store.replace_voter(old, new, timeout=timeout)
    _print_change(cli, store.status())


@consensus_command.command("remove")
@click.argument("addresses", nargs=-1, required=True)
@yes_option
@_change_options
def remove_command(
    cli: GlobalOptions, *, addresses: tuple[str, ...], yes: bool, timeout: float
) -> None:
    """Remove voters. A majority must be available.

    For example, four of seven voters can remove the other three, but three cannot remove any.
    """
    store = _open_store(cli, timeout)
    without_logins = [address.rpartition("@")[2] for address in addresses]
    confirm(f"Remove {', '.join(without_logins)}?", yes=yes)
    before = store.members()
    store.remove_voters(*addresses, timeout=timeout)
    status = store.status()
    _print_change(cli, status)
    removed = len(before) - len(status.voters)
    if removed < len(addresses):
        print_text(f"Removed {removed} of {len(addresses)}: the rest were not voters.", err=True)


@consensus_command.command("leader")
@click.argument("name")
@option("--stale", "Read without a majority. The answer may be out of date.", is_flag=True)
@option("--group NAME", "A group with its own keys, logs and leaders; eu/west is within eu.")
@consensus_option
@_timeout_option(default="10s")
def leader_command(cli: GlobalOptions, *, name: str, stale: bool, **store: Any) -> None:
    """Show the last winner of an election, and its epoch.

    A leader that has died is shown until another is elected.
    """
    leader = _open_store(cli, **store).leader(name, stale=stale)
    if leader is None:
        raise NotFound(f"The election {name!r} has no leader. Start a candidate.", name=name)
    fields = {"holder": leader.holder, "epoch": str(leader.epoch), "lease": f"{leader.lease:g} s"}
    cli.print_fields(leader, lambda _: list(fields.items()))


def _open_store(cli: GlobalOptions, timeout: float, group: str | None = None) -> ConsensusGroup:
    """Connects to etcd until the command exits, and selects the consensus group `group`, if any."""
    from coordq.coordination.consensus._sync.api import ConsensusAPI
    from coordq.coordination.consensus.arguments import request_seconds
    from coordq.coordination.consensus.store_url import configured_consensus_url
    from coordq.work.process.logs import set_last_resort

    set_last_resort()
    redis = cli.address
    top = ConsensusAPI(configured_consensus_url(cli.consensus), redis, request_seconds(timeout))
    selected: ConsensusGroup = click.get_current_context().with_resource(top)
    if group is not None:
        for name in group.split("/"):
            selected = selected.group(name)
    return selected


def _print_change(cli: GlobalOptions, status: ConsensusStatus) -> None:
    _print_status(cli, status)
    cli.print_note(f"From now on, start processes with COORDQ_CONSENSUS='{status.url}'")


def _print_status(cli: GlobalOptions, status: ConsensusStatus) -> None:
    from coordq.interfaces.checks.consensus_checks import check_majority, check_voters

    if cli.json:
        print_json(asdict(status))
        return
    print_text(status.url, check_majority(status).message, "")
    print_table(_COLUMNS, status.voters)
    for problem in check_voters(status):
        print_text(problem.message, err=True)


def _state(voter: VoterStatus) -> Cell:
    state = f"{voter.state}, leader" if voter.is_leader else voter.state
    return Cell(state, "green" if voter.state == "voting" else "yellow")


def _round_trip_text(voter: VoterStatus) -> str:
    return "-" if voter.round_trip_ms is None else f"{voter.round_trip_ms:.1f} ms"


_COLUMNS: Final[Columns[VoterStatus]] = (
    Column("address", lambda voter: voter.address),
    Column("state", _state),
    Column("id", lambda voter: voter.id or "-", drop=2),
    Column("version", lambda voter: voter.version or "-", drop=1),
    Column("round trip", _round_trip_text, right=True),
)
