"""Tables, fields and the tree of tasks for flows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordq.base.durations import format_duration
from coordq.interfaces.cli.views.table import Cell, Column, Columns, Fields, print_branch
from coordq.interfaces.cli.views.tasks import note, state_cell
from coordq.interfaces.text_format import format_age, format_number, format_time, one_line

if TYPE_CHECKING:
    from coordq.work.flows.status.view import FlowView, NodeView


def flow_fields(flow: FlowView) -> Fields:
    """Returns the fields that `coordq flow show` prints above the nodes."""
    fields: Fields = [
        ("id", flow.id),
        ("name", flow.name),
        ("state", state_cell(flow.state)),
        ("nodes", outcome_counts(flow)),
        ("created", format_time(flow.created_ms)),
    ]
    labels = flow.about.get("labels") or {}
    progressed = flow.progressed_ms and not flow.ended
    expires = flow.ended and flow.state != "failed" and not flow.failed
    optional = {
        "cause": one_line(flow.cause or ""),
        "duration": _duration(flow) if flow.ended else "",
        "last progress": f"{format_age(flow.progressed_ms)} ago" if progressed else "",
        "description": _description(flow),
        "labels": one_line(", ".join(f"{name}={value}" for name, value in labels.items())),
        "kept for": format_duration(flow.ttl_s * 1000) if expires else "",
    }
    return fields + [(name, text) for name, text in optional.items() if text]


def outcome_counts(flow: FlowView) -> str:
    """Summarizes a flow's nodes, as in `7 of 9 have ended: 5 succeeded, 1 failed, 1 skipped`."""
    handled = f" ({format_number(flow.handled)} handled)" if flow.handled else ""
    counts = {
        "succeeded": flow.succeeded,
        f"failed{handled}": flow.failed,
        "cancelled": flow.cancelled,
        "skipped": flow.skipped,
    }
    details = ", ".join(f"{amount:,} {how}" for how, amount in counts.items() if amount)
    ended = format_number(flow.total - flow.left)
    total = format_number(flow.total)
    summary = f"{ended} of {total} have ended"
    return f"{summary}: {details}" if details else summary


def _duration(flow: FlowView) -> str:
    return format_age(flow.started_ms, flow.ended_ms or None)


def _description(flow: FlowView) -> str:
    return one_line(str(flow.about.get("description", "")))


def _failed_count_cell(flow: FlowView) -> Cell:
    return Cell(f"{flow.failed:,}", "red" if flow.failed > flow.handled else "")


FLOW_COLUMNS: Final[Columns[FlowView]] = (
    Column("ID", lambda flow: flow.id),
    Column("State", lambda flow: state_cell(flow.state)),
    Column("Name", lambda flow: flow.name, drop=1),
    Column("Ended", lambda flow: f"{flow.total - flow.left:,}/{flow.total:,}", right=True),
    Column("Failed", _failed_count_cell, right=True, drop=4),
    Column("Skipped", lambda flow: flow.skipped, right=True, drop=6),
    Column("Created", lambda flow: format_time(flow.created_ms), drop=5),
    Column("Duration", _duration, right=True, drop=3),
    Column("Description", _description, truncate=True, drop=2),
)


def _node_note(node: NodeView) -> str:
    if node.state == "suspended" and node.kind == "approval":
        return f"coordq approve {node.id}"
    return note(node.error, None if node.ended else node.worker)


NODE_COLUMNS: Final[Columns[NodeView]] = (
    Column("Node", lambda node: one_line(node.key)),
    Column("State", lambda node: state_cell(node.state)),
    Column("ID", lambda node: node.id),
    Column("Task", lambda node: node.name, drop=2),
    Column("In state", lambda node: format_age(node.since_ms), right=True, drop=3),
    Column("Note", _node_note, truncate=True, drop=1),
)


def nodes_needing_attention(flow: FlowView) -> list[NodeView]:
    """Returns the flow's failed and suspended nodes."""
    return [*flow.failures(), *(node for node in flow.nodes if node.state == "suspended")]


def print_tree(flow: FlowView) -> None:
    """Print the nodes of a flow as a tree."""
    from coordq.work.flows.render.graph import graph_of_view
    from coordq.work.flows.render.text import rows

    for line in rows(graph_of_view(flow)):
        name = Cell(f"{line.sign} {line.text}".lstrip(), state_cell(line.state).style)
        print_branch(line.branches, name, line.note)
