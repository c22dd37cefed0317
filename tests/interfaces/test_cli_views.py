"""What the views say about states that are rare, or that take a whole fleet to reach."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from coordq import Client
from coordq.coordination.consensus.model import VoterStatus
from coordq.coordination.plans.milestones import PlanMilestone
from coordq.coordination.plans.model import PlanConflict
from coordq.fleet.agents.calls import StandIn
from coordq.fleet.supervisor.calls import Leader
from coordq.fleet.supervisor.membership.member_list import WorkerHealth
from coordq.fleet.supervisor.membership.quorum import QuorumStatus
from coordq.fleet.supervisor.membership.status import WorkerStatus
from coordq.interfaces.cli.coordination.consensus import group as consensus
from coordq.interfaces.cli.views import agents, fleet, plans, rates, tasks
from coordq.interfaces.cli.views.progress import task_bars
from coordq.interfaces.cli.views.table import Cell, Column, fitting_columns
from coordq.work.journal.model import StepRecord
from coordq.work.journal.timeline import list_steps
from coordq.work.tasks.model import TaskState
from tests.interfaces.view_helpers import BY_LEADER, STATUS, SUPERVISORS, texts, with_groups


@pytest.mark.parametrize(
    ("changes", "field", "ending"),
    [
        ({"quorum": QuorumStatus(3, 3, expected=True)}, "known", "3 (expected)"),
        (
            {"quorum": QuorumStatus(3, 1, zones=2)},
            "reachable",
            "1: most of the known workers are missing",
        ),
        (
            {"quorum": QuorumStatus(3, 1, zones=2), "read_only": BY_LEADER},
            "reachable",
            "1: a minority",
        ),
        ({"read_only": BY_LEADER}, "mode", "by the leader, s1"),
        ({"kept_writable": True}, "mode", "(forced by an operator)"),
        ({"consensus": "etcd://a"}, "leader", "start `coordq supervisor`"),
        ({"supervisors": SUPERVISORS}, "leader", "start `coordq supervisor`"),
        ({"consensus": "etcd://a", "supervisors": SUPERVISORS}, "leader", "see `coordq doctor`"),
        (with_groups(7), "fleet shop", "-"),
        (with_groups([7, {"name": "a", "wanted": 2, "workers": 7}]), "fleet shop", "-"),
        (with_groups([{"wanted": 1, "workers": [{"pid": 9}]}]), "fleet shop", "? 1 of 1"),
    ],
)
def test_the_status_of_a_fleet(changes: dict[str, Any], field: str, ending: str) -> None:
    """It is read during outages, so it must cope with lost quorums and damaged records."""
    assert texts(fleet.fleet_fields(replace(STATUS, **changes)))[field].endswith(ending)


@pytest.mark.parametrize(
    ("health", "style"), [("healthy", ""), ("suspect", "yellow"), ("dead", "bold red")]
)
def test_the_headlines_of_top_stand_out_with_the_worst_worker(health: str, style: str) -> None:
    """An operator should see trouble at a glance, without reading the table of workers."""
    worker = WorkerStatus("w1", "east", WorkerHealth(health), 0, 0, 1, 2000, 0)
    leader = Leader("s1", 4, 1000, 0, {})
    status = replace(
        STATUS, leader=leader, supervisors=SUPERVISORS, workers=(worker,), read_only=BY_LEADER
    )

    leading, mode, workers, *_ = rates.fleet_lines(status)

    assert leading.text.endswith("; 1 on standby")
    assert mode.text.startswith("READ-ONLY by s1; no task")
    assert workers.style == style


@pytest.mark.parametrize(
    ("changes", "field", "text"),
    [
        ({}, "state", "external"),
        ({"offline_since_ms": 1}, "state", "offline for "),
        ({"offline_since_ms": 1, "workers": ("w1",)}, "state", "hosted by w1"),
        ({"max_concurrency": 0}, "max concurrency", None),
        ({"stand_in": None}, "current stand-in", None),
        ({"stand_in": StandIn("bob", "me", 1)}, "current stand-in", "bob for "),
        ({"persona": {"likes": ["tea"]}}, "persona likes", '["tea"]'),
        ({"succeeded": 3, "failed": 1}, "succeeded", "3, 75.0 %"),
        ({"version": 0}, "changed", None),
    ],
)
def test_the_fields_of_an_agent(
    client: Client, changes: dict[str, Any], field: str, text: str | None
) -> None:
    """Settings that an agent does not have are left out, so that those it has stand out."""
    client.agents.register("ann")
    shown = texts(agents.agent_fields(replace(client.agents.get("ann"), **changes)))
    assert field not in shown if text is None else shown[field].startswith(text)


@pytest.mark.parametrize(
    ("state", "progress", "estimate", "has_time_left"),
    [
        ("running", {"done": 1, "total": 2}, 0, 1),
        ("running", {"done": 1, "total": 2, "remaining_s": 60}, 0, 1),
        ("running", {"done": 1}, 3600, 0),
        ("running", {"done": 1, "total": 2, "remaining_s": 60}, 3600, 1),
        ("cancelled", {"done": 1, "total": 2}, 0, 0),
        ("running", None, 3600, 1),
        ("running", None, 1, 0),
        ("ready", None, 3600, 0),
    ],
)
def test_the_time_left_is_shown_once_if_it_is_known(
    client: Client, state: str, progress: dict[str, Any] | None, estimate: int, has_time_left: int
) -> None:
    """Progress and an estimate can both predict it, and two figures would contradict each other."""
    task = client.tasks.get(client.tasks.enqueue("job", estimate=estimate).id)
    since_ms = task.since_ms - 60_000

    (bar,) = task_bars(
        [replace(task, state=TaskState(state), progress=progress, since_ms=since_ms)]
    )

    assert bar.note.count(" left") == has_time_left


@pytest.mark.parametrize(("status", "tracebacks"), [("succeeded", 0), ("failed", 1)])
def test_a_step_shows_each_traceback_once_unless_it_has_succeeded(
    status: str, tracebacks: int
) -> None:
    """Repeated tracebacks, or those of errors that were overcome, would bury what matters."""
    errors = tuple(
        {"attempt": n, "type": "E", "message": "no", "traceback": "frames"} for n in (1, 0)
    )
    step = StepRecord("ask", 2, 0, 5, 0, None, status=status, errors=errors)

    first, *rest = (line.strip() for line in tasks.step_lines(*list_steps([step])))

    assert first.removesuffix("  failed") == "ask #2  5ms"
    assert rest == ["attempt 1: E: no", *["frames"] * tracebacks, "E: no"]


def test_a_milestone_of_a_plan_has_its_times() -> None:
    """The deadline beside the forecast shows how much slack is left."""
    (line,) = plans.milestone_lines([PlanMilestone("beta", ("a",), 0, "on-time", 1, 1)])
    assert [part.split()[0] for part in line.split(", ")[1:]] == ["by", "expected", "on-time"]


@pytest.mark.parametrize(("kind", "lost"), [("concurrent-write", "removed"), ("similar", "")])
def test_only_a_write_can_have_lost_a_removal(kind: str, lost: str) -> None:
    """A conflict between similar items has no losing side, so "removed" would be false."""
    (column,) = (one for one in plans.CONFLICT_COLUMNS if one.title == "Lost")
    assert column.value(PlanConflict("1", kind, "docs", "title")) == lost


@pytest.mark.parametrize(
    ("voter", "state", "round_trip"),
    [
        (
            VoterStatus("a:1", "1", "voting", is_leader=True, round_trip_ms=2),
            Cell("voting, leader", "green"),
            "2.0 ms",
        ),
        (VoterStatus("a:1", "1", "unreachable"), Cell("unreachable", "yellow"), "-"),
    ],
    ids=["leader", "unreachable"],
)
def test_the_row_of_a_voter(voter: VoterStatus, state: Cell, round_trip: str) -> None:
    """An operator looks here for the leader, and for the voter that does not answer."""
    row = {column.title: column.value(voter) for column in consensus._COLUMNS}
    assert (row["state"], row["round trip"]) == (state, round_trip)


def test_a_narrow_table_keeps_its_essential_columns() -> None:
    """A table that is too wide is better than one without the columns that identify a row."""
    columns: list[Column[str]] = [Column("a", str), Column("b", str, drop=1), Column("c", str)]
    assert fitting_columns(columns, [10, 10, 10], 5) == [0, 2]
