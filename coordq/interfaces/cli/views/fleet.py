"""Fields and the table of workers for `coordq fleet status`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from coordq.base.durations import format_duration
from coordq.base.untrusted_data import none_if_damaged
from coordq.interfaces.cli.views.rates import health_text
from coordq.interfaces.cli.views.table import Cell, Column, Columns, Fields
from coordq.interfaces.cli.views.tasks import HEALTH_STYLES
from coordq.interfaces.text_format import format_age, format_number, one_line

if TYPE_CHECKING:
    from coordq.fleet.supervisor.membership.status import FleetStatus, WorkerStatus

FLEET_COLUMNS: Final[Columns[WorkerStatus]] = (
    Column("Worker", lambda worker: worker.name),
    Column("Zone", lambda worker: one_line(worker.zone), drop=1),
    Column("Health", lambda worker: Cell(worker.condition, HEALTH_STYLES[worker.condition])),
    Column("Silent", lambda worker: format_duration(worker.silence_ms), right=True),
    Column("Heartbeat", lambda worker: format_duration(worker.beat_ms), right=True, drop=2),
)


def fleet_fields(status: FleetStatus) -> Fields:
    """Returns the fields that `coordq fleet status` prints above the table of workers."""
    quorum = status.quorum
    fields: Fields = [
        ("leader", _leader(status)),
        ("supervisors", ", ".join(supervisor.name for supervisor in status.supervisors) or "none"),
        ("election", status.election_mode),
        ("known", format_number(quorum.known) + (" (expected)" if quorum.expected else "")),
        ("reachable", _reachable(status)),
        ("quorum", format_number(quorum.quorum)),
        ("mode", _mode(status)),
    ]
    if dead := [supervisor.name for supervisor in status.dead_supervisors]:
        fields.insert(2, ("dead supervisors", Cell(", ".join(dead), "red")))
    fields += [(f"zone {zone}", health_text(counts)) for zone, counts in status.zones.items()]
    for partition in status.partitions:
        since = format_age(partition.since_ms, status.now_ms)
        text = f"{len(partition.missing)} unreachable for {since}, {len(partition.returned)} back"
        fields.append((f"partition {partition.zone}", Cell(text, "bold red")))
    return fields + [
        (f"fleet {fleet.get('name', '?')}", _groups(fleet) or "-") for fleet in status.groups
    ]


def _leader(status: FleetStatus) -> Cell:
    leader = status.leader
    if leader is None and status.consensus and status.supervisors:
        return Cell(
            "no leader: the consensus store has elected none; see `coordq doctor`", "yellow"
        )
    if leader is None:
        return Cell("no leader: workers recover by themselves; start `coordq supervisor`", "yellow")
    since = format_age(leader.since_ms, status.now_ms)
    lease = format_duration(leader.lease_left_ms)
    return Cell(f"{leader.name} for {since}, lease {lease} left")


def _reachable(status: FleetStatus) -> Cell:
    reachable = format_number(status.quorum.reachable)
    if not status.quorum.minority:
        return Cell(reachable)
    if status.read_only is None:
        return Cell(f"{reachable}: most of the known workers are missing", "yellow")
    return Cell(f"{reachable}: a minority", "bold red")


def _mode(status: FleetStatus) -> Cell:
    mode = status.read_only
    if mode is None:
        forced = " (forced by an operator)" if status.kept_writable else ""
        return Cell(f"writable{forced}", "green")
    reason = f": {mode.reason}" if mode.reason else ""
    since = format_age(mode.since_ms, status.now_ms)
    return Cell(one_line(f"read-only for {since} by {mode.role}, {mode.who}{reason}"), "bold red")


@none_if_damaged
def _groups(fleet: dict[str, Any]) -> str:
    """Formats a spawner's worker groups, as in `mail 3 of 3, crawl 1 of 2 (drained)`."""
    return one_line(", ".join(map(_group, fleet["groups"])))


def _group(group: dict[str, Any]) -> str:
    workers = group.get("workers", [])
    running = sum(bool(worker.get("pid")) for worker in workers)
    state = group.get("state", "running")
    note = "" if state == "running" else f" ({state})"
    if finishing := sum(worker.get("state") == "finishing" for worker in workers):
        note += f" ({finishing} finishing)"
    return f"{group.get('name', '?')} {running} of {group.get('wanted', '?')}{note}"
