"""Tables and fields for agents: the registry, pings and statistics."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from coordq.interfaces.cli.views.rates import duration_text, percent_text, rate_text
from coordq.interfaces.cli.views.table import Cell, Column, Columns, Fields
from coordq.interfaces.text_format import (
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


def _names_text(names: Iterable[str]) -> str:
    return one_line(", ".join(names)) or "-"


def _no_reply_cell(ping: AgentPing) -> Cell:
    return Cell(_names_text(ping.silent), "bold red" if ping.silent else "")


def _recent_rate(stats: AgentStats) -> str:
    return rate_text(stats.recent.ended_s) if stats.recent else "-"


PING_COLUMNS: Final[Columns[AgentPing]] = (
    Column("Agent", lambda ping: one_line(ping.name)),
    Column("State", lambda ping: Cell(ping.state, STATE_STYLES[ping.state])),
    Column("Replies", lambda ping: ping.replies, right=True),
    Column("Fastest", lambda ping: duration_text(ping.best_ms), right=True),
    Column("Slowest", lambda ping: duration_text(ping.worst_ms), right=True),
    Column("No reply from", _no_reply_cell, truncate=True),
)
STATS_COLUMNS: Final[Columns[AgentStats]] = (
    Column("Agent", lambda stats: one_line("(others)" if stats.name == "*" else stats.name)),
    Column("Role", lambda stats: _names_text(stats.roles), drop=1),
    Column("Workers", lambda stats: stats.workers, right=True),
    Column("Running", lambda stats: stats.running, right=True),
    Column("Succeeded", lambda stats: stats.succeeded, right=True),
    Column("Errors", lambda stats: stats.failed, right=True),
    Column("Success", lambda stats: percent_text(stats.success_percent), right=True),
    Column("Average", lambda stats: duration_text(stats.mean_ms), right=True),
    Column("Last minute", _recent_rate, right=True, drop=2),
)


def _state(view: AgentView) -> Cell:
    """Formats an agent's state, such as `offline`, or `hosted by 2` if two workers run it.

    If another agent substitutes for this agent, that stand-in is named too.
    """
    text = f"hosted by {format_number(len(view.workers))}" if view.workers else view.state
    if view.stand_in is not None:
        text += f", stand-in {view.stand_in.by}"
    return Cell(text, STATE_STYLES[view.state])


def _load(view: AgentView) -> str:
    return "" if view.state == "offline" else f"{view.load:.0%}"


AGENT_COLUMNS: Final[Columns[AgentView]] = (
    Column("Agent", lambda view: one_line(view.name)),
    Column("Role", lambda view: one_line(view.role) or "-", drop=2),
    Column("State", _state),
    Column("Load", lambda view: _load(view) or "-", right=True),
    Column("Zone", lambda view: _names_text(view.zones), drop=3),
    Column("Capabilities", lambda view: _names_text(sorted(view.capabilities)), truncate=True),
)


def agent_fields(view: AgentView) -> Fields:
    """Returns the fields that `coordq agent show` prints."""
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
        fields.append(("changed", format_time(view.changed_ms)))
    return [(name, value) for name, value in fields if value]
