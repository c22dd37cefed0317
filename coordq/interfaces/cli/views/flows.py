"""Tables, fields and the tree of tasks for flows."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from coordq.base.clock import redis_now_ms
from coordq.base.durations import format_duration
from coordq.interfaces.cli.views.table import (
    Cell,
    Column,
    Fields,
    Row,
    on_terminal,
    print_rich,
    print_text,
)
from coordq.interfaces.cli.views.tasks import note, state_cell
from coordq.interfaces.cli.views.text_format import format_age, format_number, format_time, one_line

if TYPE_CHECKING:
    from coordq.work.flows.status.view import FlowView, StepView

FLOW_COLUMNS: Final = (
    Column("ID"),
    Column("State"),
    Column("Name", drop=1),
    Column("Ended", right=True),
    Column("Failed", right=True, drop=4),
    Column("Skipped", right=True, drop=6),
    Column("Created", drop=5),
    Column("Duration", right=True, drop=3),
    Column("Description", truncate=True, drop=2),
)
STEP_COLUMNS: Final = (
    Column("Step"),
    Column("State"),
    Column("ID"),
    Column("Task", drop=2),
    Column("In state", right=True, drop=3),
    Column("Note", truncate=True, drop=1),
)


def flow_rows(flows: Iterable[FlowView]) -> list[Row]:
    """One row for each flow."""
    return [
        (
            flow.id,
            state_cell(flow.state),
            flow.name,
            f"{format_number(flow.total - flow.left)}/{format_number(flow.total)}",
            Cell(format_number(flow.failed), "red" if flow.failed > flow.handled else ""),
            format_number(flow.skipped),
            format_time(flow.created_ms),
            _duration(flow),
            one_line(str(flow.about.get("description", ""))),
        )
        for flow in flows
    ]


def flow_fields(flow: FlowView) -> Fields:
    """Everything about a flow except its steps."""
    fields: Fields = [
        ("id", flow.id),
        ("name", flow.name),
        ("state", state_cell(flow.state)),
        ("steps", outcome_counts(flow)),
        ("created", format_time(flow.created_ms)),
    ]
    labels = flow.about.get("labels") or {}
    progressed = flow.progressed_ms and not flow.ended
    optional = {
        "cause": one_line(flow.cause or ""),
        "duration": _duration(flow) if flow.ended else "",
        "last progress": f"{format_age(flow.progressed_ms)} ago" if progressed else "",
        "description": one_line(str(flow.about.get("description", ""))),
        "labels": one_line(", ".join(f"{name}={value}" for name, value in labels.items())),
        "kept for": format_duration(flow.ttl_s * 1000) if flow.ended else "",
    }
    return fields + [(name, text) for name, text in optional.items() if text]


def outcome_counts(flow: FlowView) -> str:
    """`7 of 9 have ended: 5 succeeded, 1 failed (1 handled), 1 skipped`."""
    handled = f" ({format_number(flow.handled)} handled)" if flow.handled else ""
    counts = {
        "succeeded": flow.succeeded,
        f"failed{handled}": flow.failed,
        "cancelled": flow.cancelled,
        "skipped": flow.skipped,
    }
    each = ", ".join(f"{format_number(amount)} {how}" for how, amount in counts.items() if amount)
    ended, total = format_number(flow.total - flow.left), format_number(flow.total)
    return f"{ended} of {total} have ended{each and ': '}{each}"


def _duration(flow: FlowView) -> str:
    return format_age(flow.started_ms, flow.ended_ms or None)


def step_rows(steps: Iterable[StepView]) -> list[Row]:
    """One row for each step."""
    now = redis_now_ms()
    return [
        (
            one_line(step.key),
            state_cell(step.state),
            step.id,
            step.name,
            format_age(step.since_ms, now),
            f"coordq approve {step.id}"
            if step.state == "suspended" and step.kind == "approval"
            else note(step.error, None if step.ended else step.worker),
        )
        for step in steps
    ]


def steps_needing_attention(flow: FlowView) -> list[StepView]:
    """The steps that are dead letters or that wait for an answer."""
    return [*flow.failures(), *(step for step in flow.steps if step.state == "suspended")]


def print_tree(flow: FlowView) -> None:
    """Print the steps of a flow as a tree."""
    from coordq.work.flows.render.graph import graph_of_view
    from coordq.work.flows.render.text import rows

    lines = rows(graph_of_view(flow))
    if not on_terminal():
        for line in lines:
            print_text(str(line))
        return
    from rich.console import Group

    from coordq.interfaces.cli.views.console import styled

    drawn = (
        styled(line.branches, "dim")
        + styled(f"{line.sign} {line.text}", state_cell(line.state).style)
        + styled(f"  {line.note}" if line.note else "", "dim")
        for line in lines
    )
    print_rich(Group(*drawn))
