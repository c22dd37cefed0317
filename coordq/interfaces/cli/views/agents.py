"""Tables and fields for agents: the registry, pings and statistics."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from coordq.interfaces.cli.views.rates import duration_text, percent_text, rate_text
from coordq.interfaces.cli.views.table import Cell, Column, Fields, Row
from coordq.interfaces.cli.views.text_format import (
    format_age,
    format_number,
    format_time,
    json_text,
    one_line,
)

if TYPE_CHECKING:
    from coordq.fleet.agents.directory import AgentView
    from coordq.fleet.agents.ping import AgentPing
    from coordq.work.worker.agent_stats import AgentStats

STATE_STYLES: Final = {"hosted": "green", "external": "green", "offline": "yellow"}
AGENT_COLUMNS: Final = (
    Column("Agent"),
    Column("Role", drop=2),
    Column("State"),
    Column("Load", right=True),
    Column("Zone", drop=3),
    Column("Capabilities", truncate=True),
)
PING_COLUMNS: Final = (
    Column("Agent"),
    Column("State"),
    Column("Replies", right=True),
    Column("Fastest", right=True),
    Column("Slowest", right=True),
    Column("No reply from", truncate=True),
)
STATS_COLUMNS: Final = (
    Column("Agent"),
    Column("Role", drop=1),
    Column("Workers", right=True),
    Column("Running", right=True),
    Column("Succeeded", right=True),
    Column("Failed", right=True),
    Column("Success", right=True),
    Column("Average", right=True),
    Column("Last minute", right=True, drop=2),
)


def agent_rows(views: Iterable[AgentView]) -> list[Row]:
    """One row for each agent."""
    return [
        (
            one_line(view.name),
            one_line(view.role) or "-",
            _state(view),
            _load(view) or "-",
            one_line(", ".join(view.zones)) or "-",
            one_line(", ".join(sorted(view.capabilities))) or "-",
        )
        for view in views
    ]


def _state(view: AgentView) -> Cell:
    """`hosted by 2`, `external` or `offline`, and its stand-in."""
    text = f"hosted by {format_number(len(view.workers))}" if view.workers else view.state
    if view.stand_in is not None:
        text += f", stand-in {view.stand_in.by}"
    return Cell(text, STATE_STYLES[view.state])


def _load(view: AgentView) -> str:
    return "" if view.state == "offline" else f"{view.load:.0%}"


def agent_fields(view: AgentView) -> Fields:
    """Everything about one agent."""
    state = f"hosted by {', '.join(view.workers)}" if view.workers else view.state
    if view.offline_since_ms and not view.workers:
        state = f"offline for {format_age(view.offline_since_ms)}"
    fields: Fields = [
        ("agent", view.name),
        ("state", Cell(one_line(state), STATE_STYLES[view.state])),
        ("role", view.role),
        ("capabilities", ", ".join(sorted(view.capabilities))),
        ("tasks", ", ".join(sorted(view.tasks))),
        ("interests", one_line(view.interests)),
        ("zone", ", ".join(view.zones)),
        ("load", _load(view)),
        ("max concurrency", format_number(view.max_concurrency) if view.max_concurrency else ""),
        ("weight", f"{view.weight:g}"),
        ("stand-ins", ", ".join(view.stand_ins)),
    ]
    stand_in = view.stand_in
    if stand_in is not None:
        text = f"{stand_in.by} for {format_age(stand_in.since_ms)}, set by {stand_in.who}"
        fields.append(("current stand-in", one_line(text)))
    for key, value in view.persona.items():
        text = value if isinstance(value, str) else json_text(value)
        fields.append((f"persona {key}", one_line(text)))
    if view.succeeded + view.failed:
        percent = percent_text(100 * view.succeeded / (view.succeeded + view.failed))
        fields.append(("succeeded", f"{format_number(view.succeeded)}, {percent}"))
        fields.append(("average", duration_text(view.mean_ms)))
    if view.version:
        fields.append(("version", f"{view.version}, of {format_time(view.changed_ms)}"))
    return [(name, value) for name, value in fields if value]


def ping_rows(pings: Iterable[AgentPing]) -> list[Row]:
    """One row for each agent."""
    return [
        (
            one_line(ping.name),
            Cell(ping.state, STATE_STYLES[ping.state]),
            format_number(ping.replies),
            duration_text(ping.best_ms),
            duration_text(ping.worst_ms),
            Cell(one_line(", ".join(ping.silent)) or "-", "bold red" if ping.silent else ""),
        )
        for ping in pings
    ]


def stats_rows(agents: Iterable[AgentStats]) -> list[Row]:
    """One row for each agent."""
    return [
        (
            one_line("(others)" if one.name == "*" else one.name),
            one_line(", ".join(one.roles)) or "-",
            format_number(one.workers),
            format_number(one.running),
            format_number(one.succeeded),
            format_number(one.failed),
            percent_text(one.success_percent),
            duration_text(one.mean_ms),
            "-" if one.recent is None else rate_text(one.recent.ended_s),
        )
        for one in agents
    ]
