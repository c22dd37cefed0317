"""A plain fleet, and ways to read what the views of the command line return."""

from __future__ import annotations

from typing import Any

from coordq.fleet.supervisor.calls import SupervisorInfo
from coordq.fleet.supervisor.membership.quorum import QuorumStatus
from coordq.fleet.supervisor.membership.status import FleetStatus
from coordq.interfaces.cli.views.table import Cell, Columns, Fields
from coordq.work.tasks.calls.read_only import ReadOnlyMode

STATUS = FleetStatus(
    now_ms=1000,
    leader=None,
    supervisors=(),
    workers=(),
    quorum=QuorumStatus(3, 3),
    read_only=None,
    kept_writable=False,
    partitions=(),
)
BY_LEADER = ReadOnlyMode(by_operator=False, who="s1", since_ms=0, reason="")
SUPERVISORS = (SupervisorInfo("s1", 0, {}), SupervisorInfo("s2", 0, {}))


def texts(fields: Fields) -> dict[str, str]:
    return {name: value.text if isinstance(value, Cell) else value for name, value in fields}


def with_groups(groups: object) -> dict[str, Any]:
    return {"groups": ({"name": "shop", "groups": groups},)}


def row(columns: Columns[Any], record: object) -> dict[str, Any]:
    return {column.title: column.value(record) for column in columns}


def changed(fields: Fields, plain: Fields) -> dict[str, Any]:
    return dict(field for field in fields if field not in plain)
