"""The whole text of each view: for a plain record, and with each fact that changes it.

A test that looks for a fragment does not notice a part that should be absent.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from coordq.interfaces.cli.views import flows, tasks
from coordq.interfaces.cli.views.events import sentence
from coordq.interfaces.cli.views.previews import NAMED_MAX, preview_lines
from coordq.interfaces.cli.views.progress import ACTIVE_SHOWN, flow_bars
from coordq.interfaces.cli.views.table import Cell
from coordq.interfaces.text_format import format_time
from coordq.work.flows.status.critical_path import Forecast
from coordq.work.flows.status.progress import ActiveTask, FlowProgress
from coordq.work.flows.status.view import FlowView, NodeView
from coordq.work.journal.model import StepRecord
from coordq.work.journal.resume.model import ResumePreview
from coordq.work.journal.timeline import list_steps
from coordq.work.tasks.calls.approvals_and_signals import ApprovalRequest
from coordq.work.tasks.calls.budgets import Budget
from coordq.work.tasks.events.model import Event
from coordq.work.tasks.history.model import AttemptFailure
from coordq.work.tasks.progress import read_progress
from coordq.work.tasks.queues.calls import NamespaceStats
from coordq.work.tasks.queues.worker_info import read_worker
from tests.interfaces.view_helpers import changed, row
from tests.work.tasks.plain_records import QUEUE, SUMMARY, TASK, task_with

pytestmark = pytest.mark.integration

Facts = dict[str, Any]

LATER_MS = 10**13
"""A time in the future, whose age is zero however long a test takes."""
LATER = format_time(LATER_MS)
ERROR = {"type": "E", "message": "no"}
FAILURE = AttemptFailure(0, 0, 0, "", "", "E", "no", "", "")
FLOW = FlowView("F", "audit", "running", 0, 1000, 0, 4, 4, 0, 0, 0, 0, 0, progressed_ms=0, ttl_s=60)
NODE = NodeView("N", "fetch", "send", "mail", state="running")
FORECAST = Forecast(None, (), {}, (), (), ())
PROGRESS = FlowProgress(FLOW, (), FORECAST, None)


def test_a_plain_record_has_no_optional_field() -> None:
    """The tables below say what each fact adds to these."""
    shown = (tasks.task_fields(TASK), tasks.expired_task_fields(SUMMARY), flows.flow_fields(FLOW))
    assert [" ".join(dict(fields)) for fields in shown] == [
        "id name queue state since created priority attempt",
        "id name queue state since created attempt note",
        "id name state nodes created",
    ]


@pytest.mark.parametrize(
    ("facts", "fields"),
    [
        ({"tenant": "acme", "estimate_ms": 2000}, {"tenant": "acme", "estimate": "2s"}),
        ({"crashes": 1, "fence": 7, "worker": "w"}, {"crashes": "1", "worker": "w"}),
        ({"lease_left_ms": 0, "due_in_ms": 2000}, {"lease left": "0ms", "due in": "2s"}),
        ({"position": 0}, {"position": "0 tasks before"}),
        ({"capabilities": ("gpu",)}, {"requires": "gpu"}),
        ({"role": "coder", "capabilities": ("gpu",)}, {"requires": "coder gpu"}),
        ({"timeout_ms": 1000, "total_timeout_ms": 2000}, {"time limits": "run 1s, total 2s"}),
        ({"headers": {"coordq-hops": "1", "a": "b"}}, {"headers": '{"a":"b"}'}),
        ({"given_options": ()}, {"options": "enqueued before any worker had declared it"}),
        ({"schedule": "daily"}, {"schedule": "daily, triggered by hand"}),
        ({"schedule": "daily", "occurrence_ms": LATER_MS}, {"schedule": f"daily, for {LATER}"}),
        ({"cancel_requested": True}, {"cancel": "requested"}),
        ({"attempt": 4}, {"attempt": "4 of 9"}),
        ({"attempt": 12}, {"attempt": "12"}),
        ({"error": {"step": "ask#1"}}, {"attempt": "none used; each step counts its own"}),
        ({"error": {"step": "ask#1"}, "attempt": 1, "max_attempts": 3}, {"attempt": "1 of 3"}),
        ({"progress": {"done": 3}}, {"progress": "3"}),
        ({"progress": {"done": 3, "remaining_s": 0}}, {"progress": "3; 0ms left, it estimates"}),
    ],
)
def test_each_fact_of_a_task_changes_only_its_own_field(facts: Facts, fields: Facts) -> None:
    """Zero is a position and a time, but no number of crashes."""
    assert changed(tasks.task_fields(task_with(**facts)), tasks.task_fields(TASK)) == fields


@pytest.mark.parametrize(
    ("facts", "note"),
    [
        ({}, ""),
        ({"state": "running", "worker": "w"}, "on w"),
        ({"state": "succeeded", "worker": "w"}, ""),
        ({"expired": True}, "result expired"),
        ({"expired": True, "error": ERROR}, "E: no"),
        ({"error": ERROR | {"reason": "late", "step": "a#1"}}, "late: E: no (step 'a', attempt 1)"),
        ({"held": True}, ""),
        ({"held": True, "error": ERROR}, "E: no"),
        ({"held": True, "error": ERROR | {"problem": "a step is gone"}}, "a step is gone"),
        ({"error": ERROR | {"problem": "a step is gone"}}, "E: no"),
    ],
)
def test_the_note_of_a_task_is_what_matters_most(facts: Facts, note: str) -> None:
    """A list has room for one remark."""
    assert row(tasks.TASK_COLUMNS, task_with(**facts))["Note"] == note


@pytest.mark.parametrize(
    ("facts", "fields"),
    [
        ({}, {}),
        ({"started_ms": LATER_MS, "release": "v2"}, {"started": LATER, "release": "v2"}),
        ({"worker": "w"}, {"duration": "0ms"}),
        ({"cost": 1500, "errors": (FAILURE,)}, {"cost": "1,500 units"}),
        (
            {"cost": 2, "errors": (FAILURE, replace(FAILURE, reason="crashed"))},
            {"cost": "2 units, without the runs that crashed"},
        ),
    ],
)
def test_the_history_adds_only_what_has_happened(facts: Facts, fields: Facts) -> None:
    """A task that never ran has neither a duration nor a cost."""
    assert dict(tasks.run_fields(replace(SUMMARY, **facts))) == fields


def test_attempts_steps_and_budgets_leave_out_what_is_usual() -> None:
    """A task may have hundreds of these lines."""
    full = replace(FAILURE, attempt=2, step="ask", release="v2")
    step = StepRecord("ask", 2, 3, 5, 40, None, status="failed")

    assert tasks.attempt_line(FAILURE) == "ended at -: E: no"
    assert tasks.attempt_line(full) == "attempt 2, step 'ask' at - (release v2): E: no"
    first, second = list_steps([StepRecord("ask", 1, 0, 5, 0, None), step])
    assert tasks.step_line(first) == "ask  5ms"
    assert tasks.step_line(second) == "ask #2  5ms  attempt 3  cost 40  failed"
    assert tasks.budget_line(Budget("T", 5, 3), "T") == "3 of 5 units spent"
    assert tasks.budget_line(Budget("P", 5, 3), "T") == "3 of 5 units spent (budget of task P)"


@pytest.mark.parametrize(
    ("facts", "deadline", "proposal"),
    [({}, "", ""), ({"deadline_ms": LATER_MS, "proposal": 0}, f"deadline {LATER}", "proposal: 0")],
    ids=["plain", "full"],
)
def test_an_approval_shows_any_proposal(
    capsys: pytest.CaptureFixture[str], facts: Facts, deadline: str, proposal: str
) -> None:
    """Zero may be the very amount that somebody is asked to approve."""
    request = ApprovalRequest("R", "T", "send", "", None, "", "", 0, None)
    tasks.print_approval(replace(request, **facts))

    text = f"task T (send) since - {deadline} to approve coordq approve T --request R {proposal}"
    assert capsys.readouterr().out.split() == text.split()


@pytest.mark.parametrize(
    ("facts", "settings", "fields"),
    [
        ({"fair": False}, Cell(""), {"tenants": "in order of age"}),
        ({"paused": True}, Cell("paused", "yellow"), {"paused": Cell("yes", "yellow")}),
        ({"strict_priority": True}, Cell("strict"), {"priorities": "strict"}),
        ({"max_backlog": 9}, Cell("max 9 tasks"), {"max backlog": "9", "resume at": "0"}),
        ({"max_bytes": 1024}, Cell("max 1.0 KiB"), {"max bytes": "1.0 KiB"}),
        ({"oldest_ready_ms": 0}, Cell(""), {"oldest ready": "0ms"}),
    ],
)
def test_a_queue_shows_the_settings_that_it_has(
    facts: Facts, settings: Cell, fields: Facts
) -> None:
    """A maximum of 0 would read as if the queue took nothing."""
    queue, plain = replace(QUEUE, **facts), tasks.queue_fields(QUEUE)
    cells = row(tasks.QUEUE_COLUMNS, queue)

    assert (cells["Settings"], cells["Oldest"]) == (settings, fields.get("oldest ready", "-"))
    assert changed(tasks.queue_fields(queue), plain) == fields
    assert {("max backlog", "none"), ("max bytes", "none"), ("oldest ready", "-")} < set(plain)


@pytest.mark.parametrize(
    ("info", "cells"),
    [
        ({}, [Cell("running", "green"), 0, "-", "-"]),
        (
            {
                "state": "draining",
                "slots": 5,
                "zone": "east",
                "agents": [{"name": "a"}, {"name": "b"}],
            },
            [Cell("draining", "yellow"), 5, "east", "a,b"],
        ),
    ],
)
def test_the_row_of_a_worker_has_no_empty_cell(info: Facts, cells: list[object]) -> None:
    """One that is starting has reported little."""
    shown = row(tasks.worker_columns({}), read_worker("w", 0, json.dumps(info).encode()))
    assert [shown[title] for title in ("State", "Slots", "Zone", "Agents")] == cells


def test_the_summary_names_rare_states_only_if_tasks_are_in_them() -> None:
    """It has to fit on one line."""
    plain = NamespaceStats((QUEUE,), 0, 0, 0, 0, ())
    full = replace(plain, queues=(replace(QUEUE, scheduled=3, waiting=2),), held=1, dead_letters=1)
    assert [tasks.summary_line(stats) for stats in (plain, full)] == [
        "0 ready, 0 scheduled, 0 running, 0 dead letters, 0 workers",
        "0 ready, 3 scheduled (1 held), 0 running, 2 waiting, 1 dead letter, 0 workers",
    ]


@pytest.mark.parametrize(
    ("facts", "fields", "style"),
    [
        ({"progressed_ms": LATER_MS}, {"last progress": "0ms ago"}, ""),
        (
            {"state": "failed", "ended_ms": 3000, "progressed_ms": 1, "cause": "no"},
            {"state": Cell("failed", "red"), "cause": "no", "duration": "2s"},
            "",
        ),
        ({"about": {"labels": {"a": 1}}}, {"labels": "a=1"}, ""),
        ({"left": 3, "failed": 1}, {"nodes": "1 of 4 have ended: 1 failed"}, "red"),
        (
            {"left": 3, "failed": 1, "handled": 1},
            {"nodes": "1 of 4 have ended: 1 failed (1 handled)"},
            "",
        ),
    ],
)
def test_each_fact_of_a_flow_changes_only_its_own_field(
    facts: Facts, fields: Facts, style: str
) -> None:
    """A failure that the flow has handled is no reason for alarm."""
    flow = replace(FLOW, **facts)
    assert changed(flows.flow_fields(flow), flows.flow_fields(FLOW)) == fields
    assert row(flows.FLOW_COLUMNS, flow)["Failed"].style == style


@pytest.mark.parametrize(
    ("kind", "state", "note"),
    [
        ("approval", "suspended", "coordq approve N"),
        ("approval", "succeeded", ""),
        ("task", "suspended", "on w"),
    ],
)
def test_only_an_open_approval_names_its_command(kind: str, state: str, note: str) -> None:
    """The command would fail for any other node."""
    node = replace(NODE, kind=kind, state=state, worker="w")
    assert row(flows.NODE_COLUMNS, node)["Note"] == note


@pytest.mark.parametrize(
    ("facts", "ending"),
    [
        ({}, ""),
        ({"tasks_per_s": 1}, ", 1.0/s, about 4s left"),
        ({"tasks_per_s": 0.5}, ", 30.0/min, about 8s left"),
        ({"forecast": replace(FORECAST, waits_for=("ann",))}, ", waits for ann"),
        ({"flow": replace(FLOW, state="failed", ended_ms=3000)}, ", failed after 2s"),
    ],
)
def test_the_bar_of_a_flow_predicts_only_what_it_can(facts: Facts, ending: str) -> None:
    """Nobody knows when a person will answer."""
    (bar,) = flow_bars(replace(PROGRESS, **facts))
    assert bar.text() == f"audit F    0 %  0 of 4 have ended{ending}"


@pytest.mark.parametrize(
    ("active", "text"),
    [
        (ActiveTask(NODE), "running"),
        (ActiveTask(NODE, None, 2), "running, about 2s left"),
        (
            ActiveTask(NODE, read_progress({"done": 1, "total": 2}), 2),
            " 50 %  1 of 2 (50 %), about 2s left",
        ),
        (
            ActiveTask(NODE, read_progress({"done": 1, "remaining_s": 3}), 2),
            "1; 3s left, it estimates",
        ),
        (ActiveTask(replace(NODE, kind="approval")), "coordq approve N"),
    ],
)
def test_the_bar_of_a_node_has_at_most_one_forecast(active: ActiveTask, text: str) -> None:
    """Two would contradict each other."""
    _, bar = flow_bars(replace(PROGRESS, active_tasks=(active,)))
    assert bar.text() == f"  fetch  {text}"


@pytest.mark.parametrize(("extra", "last"), [(0, "fetch"), (1, "and 1 more")])
def test_only_nodes_that_are_left_out_are_counted(extra: int, last: str) -> None:
    """A list that just fits must not end with "and 0 more"."""
    active = (ActiveTask(NODE),) * (ACTIVE_SHOWN + extra)
    assert flow_bars(replace(PROGRESS, active_tasks=active))[-1].name == last


@pytest.mark.parametrize(
    ("kind", "detail", "without_detail", "with_detail"),
    [
        ("running", "w", "runs on a worker", "runs on w"),
        ("approved", "ann", "approved by somebody", "approved by ann"),
        ("rejected", "ann", "rejected by somebody", "rejected by ann"),
        ("retrying", "2000", "failed, retried", "failed, retried in 2s"),
        ("skipped", "too late", "skipped: it will not run", "too late"),
        ("flow-started", "1", "a flow has started", "a flow of 1 task has started"),
        (
            "suspended",
            "rain",
            "waits for something, without using a slot",
            "waits for rain, without using a slot",
        ),
    ],
)
def test_an_event_is_a_sentence_with_or_without_its_detail(
    kind: str, detail: str, without_detail: str, with_detail: str
) -> None:
    """Another version may have written it."""
    events = (Event("1-0", 0, "T", kind, 2, 0, "mail", "send", text) for text in ("", detail))
    assert [sentence(event) for event in events] == [without_detail, with_detail]


def test_a_preview_of_many_tasks_names_only_the_unusual_ones() -> None:
    """Those deserve a look, and the others would fill the screen."""

    def lines(*problems: str) -> list[str]:
        previews = [
            ResumePreview(f"T{number}", "", problem, (), (), (), (), (), ())
            for number, problem in enumerate(problems)
        ]
        return list(preview_lines(previews))

    assert lines(*"aaabbbb") == ["Held because:", "  4 tasks: b", "  3 tasks: a (T0, T1, T2)"]
    assert (
        lines(*map(str, range(NAMED_MAX + 1)))[-1] == "  and 1 more, which --dry-run --json lists"
    )
