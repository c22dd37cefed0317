"""Both sides of what commands say about limits, breakers, schedules, channels and the fleet."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from coordq import Client
from coordq.coordination.plans.milestones import PlanMilestone
from coordq.coordination.plans.model import PlanConflict
from coordq.fleet.agents.calls import StandIn
from coordq.fleet.supervisor.calls import Leader
from coordq.interfaces.cli.fleet import breakers
from coordq.interfaces.cli.views import agents, fleet, plans, rates
from coordq.interfaces.cli.views.table import Cell
from coordq.interfaces.cli.work import limits, schedules
from coordq.work.limits.calls import LimitView
from tests.fixtures.commands import Shell
from tests.interfaces.view_helpers import (
    BY_LEADER,
    STATUS,
    SUPERVISORS,
    changed,
    row,
    texts,
    with_groups,
)

pytestmark = pytest.mark.integration

SESSION = [
    ("fleet read-only on", "the fleet is read-only"),
    ("fleet read-only on", "the fleet is read-only, as before"),
    ("fleet read-only off", "the fleet is writable"),
    ("fleet lease-mode --yes", "the fleet is in lease mode, as before"),
    ("fleet expected-size 1", "expected size of the fleet: 1 worker"),
    ("fleet expected-size auto", "expected size of the fleet: the number of known workers"),
    ("queue blob-retention 2h", "large values are deleted 2h after their tasks"),
    ("queue blob-retention", "large values are deleted 2h after their tasks"),
    ("queue blob-retention 0", "large values are deleted soon after their tasks"),
    ("queue tenant weight acme 2", "tenant acme has the weight 2"),
    ("queue tenant weight acme 2 -q mail", "tenant acme has the weight 2 in queue mail"),
    ("agent register ann", "agent ann is registered"),
    ("agent unregister ann", "agent ann is offline"),
    ("agent unregister ann --forget --yes", "agent ann is forgotten"),
    ("bus capacity a --max-entries 1 --max-bytes 1MiB", "capacity of a: 1 message and 1.0 MiB"),
    ("bus capacity a --max-bytes 2MiB", "capacity of a: 1 message and 2.0 MiB"),
    ("bus capacity a --max-entries 2", "capacity of a: 2 messages and 2.0 MiB"),
    ("bus capacity a --max-entries 0", "capacity of a: the default"),
    ("schedule add a job --every 1h --paused", "schedule a is added; it is paused"),
]


def test_a_command_confirms_just_what_it_has_done(shell: Shell) -> None:
    """An operator sees nothing else of the change."""
    assert [(command, shell.line(*command.split())) for command, _ in SESSION] == SESSION


@pytest.mark.parametrize(
    ("paused_ms", "next_start_ms", "text"),
    [
        (None, 0, "paused"),
        (2000, 0, "paused for 2s"),
        (0, None, "when it is set"),
        (0, 2000, "in 2s"),
        (0, 0, "now"),
    ],
)
def test_a_limit_says_when_the_next_task_starts(
    paused_ms: int | None, next_start_ms: int | None, text: str
) -> None:
    """A name can be paused without having a limit."""
    view = LimitView(
        "api",
        None,
        is_exact=True,
        paused_ms=paused_ms,
        running=0,
        spent=0,
        waiting=0,
        tokens=None,
        next_start_ms=next_start_ms,
    )
    allows = "nothing until it is set" if next_start_ms is None else "anything"
    assert [value for _, value in limits._fields(view)] == ["api", allows, "0", "0", text]


@pytest.mark.parametrize(
    ("facts", "state", "fields"),
    [
        ({}, "closed", []),
        ({"state": "open", "since_ms": 1}, "open", ["next trial in", "since", "reason"]),
        ({"state": "open", "forced": "open"}, "open, forced", []),
        ({"state": "half-open"}, "half-open", ["trial calls"]),
        ({"state": "half-open", "forced": "open"}, "open, forced", []),
    ],
)
def test_only_an_automatic_breaker_announces_trials(
    client: Client, facts: dict[str, Any], state: str, fields: list[str]
) -> None:
    """A forced one stays as it is until somebody resets it."""
    plain: dict[str, Any] = {"state": "closed", "forced": "", "since_ms": 0}
    shown = texts(breakers._fields(replace(client.breakers.open("api"), **plain | facts)))

    assert shown["state"] == state
    assert list(shown)[2:] == [*fields, "recent calls", "all calls", "opened", "opens at (default)"]


def test_a_schedule_shows_only_the_settings_that_it_has(client: Client) -> None:
    """The next runs of a paused one will not happen by themselves."""
    plain = client.schedules.add("a", "job", every=3600)
    full = client.schedules.add("b", "job", cron="@daily", jitter=5, queue="mail", paused=True)
    runs = client.schedules.next_runs("a", 1)

    names = [" ".join(dict(schedules.schedule_fields(view, runs))) for view in (plain, full)]
    assert [text.partition(" added ")[2] for text in names] == [
        "next",
        "cron options jitter next, if resumed",
    ]
    assert row(schedules.SCHEDULE_COLUMNS, plain)["Last"] == "-"


def test_the_row_of_an_agent_has_no_empty_cell(client: Client) -> None:
    """The columns would otherwise shift for a script that splits the line."""
    plain = client.agents.register("ann", ttl=3600)
    full = replace(plain, workers=("w",), stand_in=StandIn("bob", "me", 1))

    assert list(row(agents.AGENT_COLUMNS, plain).values()) == [
        "ann",
        "-",
        Cell("external", "green"),
        "0%",
        "-",
        "-",
    ]
    assert row(agents.AGENT_COLUMNS, full)["State"].text == "hosted by 1, stand-in bob"
    assert " ".join(dict(agents.agent_fields(plain))) == "agent state load weight changed"


def test_a_calm_fleet_has_no_remarks() -> None:
    """Each remark sends an operator looking for a cause."""
    calm = replace(STATUS, leader=Leader("s1", 4, 500, 500, {}), supervisors=SUPERVISORS[:1])
    shown = texts(fleet.fleet_fields(calm))

    assert [shown[name] for name in ("known", "reachable", "mode")] == ["3", "3", "writable"]
    assert rates.fleet_lines(calm) == [Cell("leader: s1 for 500ms")]
    assert changed(
        fleet.fleet_fields(replace(calm, consensus="etcd://a")), fleet.fleet_fields(calm)
    ).keys() == {"election"}


def test_a_fleet_that_winds_down_says_why_and_how_far() -> None:
    """The operator who looks is often not the one who has stopped it."""
    group = {"name": "a", "wanted": 0, "state": "drained", "workers": [{"state": "finishing"}, {}]}
    status = replace(
        STATUS, read_only=replace(BY_LEADER, reason="a move", since_ms=500), **with_groups([group])
    )
    shown = texts(fleet.fleet_fields(status))

    assert shown["supervisors"] == "none"
    assert shown["mode"] == "read-only for 500ms by the leader, s1: a move"
    assert shown["fleet shop"] == "a 0 of 0 (drained) (1 finishing)"
    assert (
        rates.fleet_lines(status)[1].text
        == "READ-ONLY by s1: a move; no task is enqueued or started"
    )


def test_rates_that_are_missing_or_damaged_leave_the_others_readable() -> None:
    """A leader of another version may have measured them."""
    measured = {
        "enqueued_s": 1200,
        "ended_s": 0.44,
        "failed_s": "x",
        "worked_percent": 50,
        "wait_ms": {"p50": 2},
        "run_ms": 7,
    }
    assert rates.rate_lines(measured) == [
        "last minute: 1,200/s enqueued, 0.44/s ended, 0/s failed, 0/s retried, 0/s leases expired",
        "0 of 0 slots busy, 50.0 % at work, overhead -",
        "wait p50 2ms p95 - p99 -; run p50 - p95 - p99 -",
    ]


def test_a_plan_shows_only_what_is_known() -> None:
    """Its fields hold any values, of which only a numeric estimate is a duration."""
    milestone = PlanMilestone("beta", ("a",), 0, "on-time", 0, 0)
    conflict = PlanConflict("1", "concurrent-write", "docs", "title", kept="new", kept_by="ann")

    assert list(plans.milestone_lines([milestone])) == ["milestone beta: 0 of 1 done, on-time"]
    assert row(plans.CONFLICT_COLUMNS, conflict)["Kept"] == "new (ann)"
    assert plans.item_fields({"estimate": 2, "size": 2}) == [("estimate", "2s"), ("size", "2")]
    assert plans.item_fields({"estimate": "soon", "title": ""}) == [("estimate", "soon")]
