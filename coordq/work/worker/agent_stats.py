"""Statistics of agents: their stored totals, and what the infos of running workers say."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.base.json_fields import JSONFields, parse_object
from coordq.base.number_validation import is_number, is_whole
from coordq.engine.call import Call, paged
from coordq.work.tasks.calls.agent_totals import AgentTotals, most_runs

COUNTS: Final = ("succeeded", "failed", "worked_ms", "running")
_AGENTS_MAX: Final = 1000
"""Agents that are read per worker."""

Counts = dict[str, int]


@dataclass(frozen=True, slots=True)
class RecentAgentStats(JSONFields):
    """What an agent did in the last minute, as the leader's metrics aggregator measured it."""

    ended_s: float
    """Runs that ended per second."""
    success_percent: float | None
    mean_ms: float | None


@dataclass(frozen=True, slots=True)
class AgentStats(JSONFields):
    """One agent on all its workers, past and present, and outside workers."""

    JSON_PROPERTIES = ("success_percent", "mean_ms")

    name: str
    """`*`: agents that their worker does not count one by one."""
    roles: tuple[str, ...]
    """Usually one; several while workers of different versions run."""
    workers: int
    """How many workers have it."""
    running: int
    """Tasks that it runs now."""
    succeeded: int
    """Successful runs."""
    failed: int
    """Failed runs, also those that are retried."""
    worked_ms: int
    """The total duration of these runs."""
    recent: RecentAgentStats | None = None
    """None without a leader."""

    @property
    def success_percent(self) -> float | None:
        """The success rate in percent; None before the first run."""
        return success_percent(self.succeeded, self.failed)

    @property
    def mean_ms(self) -> float | None:
        """The mean duration of a run; None before the first."""
        return mean_ms(self.worked_ms, self.succeeded + self.failed)


def get_worker_infos() -> Call[list[dict[str, Any]]]:
    """Read the infos of all workers; unreadable ones are left out."""

    def read(reply: Any) -> list[dict[str, Any]]:
        by_worker = dict(zip(reply[3][::2], reply[3][1::2], strict=True))
        return [info for text in by_worker.values() if (info := parse_object(text))]

    return paged("supervisor/get_members", 0, (), read)


@dataclass(slots=True)
class _Totals:
    roles: dict[str, None] = field(default_factory=dict)
    workers: int = 0
    counts: Counts = field(default_factory=lambda: dict.fromkeys(COUNTS, 0))


def summarize(
    infos: Iterable[Mapping[str, Any]],
    rates: Mapping[str, Any] | None = None,
    stored: Mapping[str, AgentTotals] | None = None,
    claimants: Iterable[str] = (),
) -> tuple[AgentStats, ...]:
    """The statistics of all agents, by name. rates: what the leader's aggregator measured.

    claimants: the holder of each claim outside workers.
    """
    sums: dict[str, _Totals] = {}
    for info in infos:
        agent_roles = roles(info)
        agent_counts = counts(info)
        for name in dict.fromkeys((*agent_roles, *agent_counts)):
            total = sums.setdefault(name, _Totals())
            total.workers += 1
            total.roles |= dict.fromkeys(agent_roles.get(name, ()))
            for counter, amount in agent_counts.get(name, {}).items():
                total.counts[counter] += amount
    for name, done in (stored or {}).items():
        live = sums.setdefault(name, _Totals()).counts
        live |= most_runs(done, AgentTotals(*(live[one] for one in done._fields)))._asdict()
    for name in claimants:
        sums.setdefault(name, _Totals()).counts["running"] += 1
    measured = (rates or {}).get("agents")
    rates_by_agent = measured if isinstance(measured, dict) else {}
    return tuple(_summary(name, sums[name], rates_by_agent.get(name)) for name in sorted(sums))


def _summary(name: str, total: _Totals, recent: Any) -> AgentStats:
    stats = None
    if isinstance(recent, dict):
        rate = _number(recent.get("ended_s")) or 0.0
        stats = RecentAgentStats(
            rate, _number(recent.get("success_percent")), _number(recent.get("mean_ms"))
        )
    return AgentStats(name, tuple(sorted(total.roles)), total.workers, **total.counts, recent=stats)


# -- reading the info of a worker ------------------------------------------------------------------


def roles(info: Mapping[str, Any]) -> dict[str, list[str]]:
    """The agents of a worker, each with its roles."""
    found: dict[str, list[str]] = {}
    for agent in _agents(info):
        role = agent.get("role")
        found.setdefault(agent["name"], []).extend([role] if isinstance(role, str) and role else [])
    return found


def agent_infos(info: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """By agent of a worker: name, role, capabilities, tasks."""
    return {agent["name"]: agent for agent in _agents(info)}


def counts(info: Mapping[str, Any]) -> dict[str, Counts]:
    """The counts by agent of a worker."""
    given = info.get("by_agent")
    pairs = list(given.items())[:_AGENTS_MAX] if isinstance(given, dict) else []
    return {name: _counts(one) for name, one in pairs if isinstance(one, dict)}


def _agents(info: Mapping[str, Any]) -> list[dict[str, Any]]:
    given = info.get("agents")
    some = given[:_AGENTS_MAX] if isinstance(given, list) else []
    return [one for one in some if isinstance(one, dict) and isinstance(one.get("name"), str)]


def _counts(facts: Mapping[str, Any]) -> Counts:
    return {what: whole_or_zero(facts.get(what)) for what in COUNTS}


# -- calculations ----------------------------------------------------------------------------------


def success_percent(succeeded: float, failed: float) -> float | None:
    """The success rate in percent; None without runs."""
    runs = succeeded + failed
    return round(100 * succeeded / runs, 1) if runs else None


def mean_ms(worked_ms: float, runs: float) -> float | None:
    """The mean duration; None without runs."""
    return round(worked_ms / runs, 1) if runs else None


def whole_or_zero(value: Any) -> int:
    """`value` if it is a whole number from 0, else 0: anybody may write to Redis."""
    return value if is_whole(value, 0, 2**53 - 1) else 0


def _number(value: Any) -> float | None:
    return float(value) if is_number(value) else None
