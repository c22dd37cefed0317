"""Computes agent statistics from the totals in Redis and the info of live workers.

A worker's *info* is the JSON object that it sends with its heartbeats; see `Worker._info`. Any
client can write to Redis, so malformed parts are skipped.
"""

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
"""The maximum number of agents that are read from one worker's info."""

Counts = dict[str, int]


@dataclass(frozen=True, slots=True)
class RecentAgentStats(JSONFields):
    """An agent's activity in the last minute, as measured by the elected supervisor."""

    ended_s: float
    """Runs that ended per second."""
    success_percent: float | None
    mean_ms: float | None


@dataclass(frozen=True, slots=True)
class AgentStats(JSONFields):
    """An agent's statistics across all past and present workers, plus runs outside workers."""

    JSON_PROPERTIES = ("success_percent", "mean_ms")

    name: str
    """The agent name. `*` stands for all agents that their worker does not count separately."""
    roles: tuple[str, ...]
    """The agent's roles. There can be several while different code versions are running."""
    workers: int
    """The number of live workers that have loaded the agent."""
    running: int
    """The number of tasks that the agent is running now."""
    succeeded: int
    """Successful runs."""
    failed: int
    """The number of failed runs, including runs that were retried."""
    worked_ms: int
    """The total duration of all successful and failed runs."""
    recent: RecentAgentStats | None = None
    """Statistics for the last minute, or None if no supervisor is the leader."""

    @property
    def success_percent(self) -> float | None:
        """The success rate in percent; None before the first run."""
        return success_percent(self.succeeded, self.failed)

    @property
    def mean_ms(self) -> float | None:
        """The mean duration of a run, or None before the first run."""
        return mean_ms(self.worked_ms, self.succeeded + self.failed)


def get_worker_infos() -> Call[list[dict[str, Any]]]:
    """Reads each worker's heartbeat info, skipping entries that cannot be parsed."""

    def read(reply: Any) -> list[dict[str, Any]]:
        _cursor, _now, _heartbeats, workers_and_infos, *_ = reply
        by_worker = dict(zip(workers_and_infos[::2], workers_and_infos[1::2], strict=True))
        infos = map(parse_object, by_worker.values())
        return [info for info in infos if info]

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
    """Returns the statistics of all agents, sorted by name.

    Args:
        infos: The heartbeat info of each live worker.
        rates: The recent rates, as measured by the leading supervisor.
        stored: The totals in Redis, by agent.
        claimants: The agent name of each claim that is held outside a worker.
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
    for name, stored_totals in (stored or {}).items():
        # There are two sources: the counters of live workers, and the totals stored in Redis. The
        # stored totals include the live workers' runs, but lag behind. Use the larger value,
        # because the sum would count runs twice.
        live = sums.setdefault(name, _Totals()).counts
        live_totals = AgentTotals(live["succeeded"], live["failed"], live["worked_ms"])
        live.update(most_runs(stored_totals, live_totals)._asdict())
    for name in claimants:
        sums.setdefault(name, _Totals()).counts["running"] += 1
    measured = (rates or {}).get("agents")
    rates_by_agent = measured if isinstance(measured, dict) else {}
    return tuple(_summary(name, sums[name], rates_by_agent.get(name)) for name in sorted(sums))


def _summary(name: str, total: _Totals, recent: Any) -> AgentStats:
    stats = None
    if isinstance(recent, dict):
        stats = RecentAgentStats(
            ended_s=_number(recent.get("ended_s")) or 0.0,
            success_percent=_number(recent.get("success_percent")),
            mean_ms=_number(recent.get("mean_ms")),
        )
    return AgentStats(name, tuple(sorted(total.roles)), total.workers, **total.counts, recent=stats)


# -- Reading agent statistics from a worker's info -------------------------------------------------


def roles(info: Mapping[str, Any]) -> dict[str, list[str]]:
    """Returns the agents of a worker, each with its roles."""
    roles_by_agent: dict[str, list[str]] = {}
    for agent in _agents(info):
        role = agent.get("role")
        agent_roles = roles_by_agent.setdefault(agent["name"], [])
        if isinstance(role, str) and role:
            agent_roles.append(role)
    return roles_by_agent


def agent_infos(info: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Returns the name, role, capabilities and tasks of each agent of a worker, by name."""
    return {agent["name"]: agent for agent in _agents(info)}


def counts(info: Mapping[str, Any]) -> dict[str, Counts]:
    """Returns the run counters in a worker's info, keyed by agent name."""
    by_agent = info.get("by_agent")
    if not isinstance(by_agent, dict):
        return {}
    pairs = list(by_agent.items())[:_AGENTS_MAX]
    return {name: _counts(fields) for name, fields in pairs if isinstance(fields, dict)}


def _agents(info: Mapping[str, Any]) -> list[dict[str, Any]]:
    agents = info.get("agents")
    if not isinstance(agents, list):
        return []
    return [
        agent
        for agent in agents[:_AGENTS_MAX]
        if isinstance(agent, dict) and isinstance(agent.get("name"), str)
    ]


def _counts(fields: Mapping[str, Any]) -> Counts:
    return {counter: whole_or_zero(fields.get(counter)) for counter in COUNTS}


# -- Computing success rates and averages ----------------------------------------------------------


def success_percent(succeeded: float, failed: float) -> float | None:
    """Returns the success rate in percent; None without runs."""
    runs = succeeded + failed
    return round(100 * succeeded / runs, 1) if runs else None


def mean_ms(worked_ms: float, runs: float) -> float | None:
    """Returns the mean duration; None without runs."""
    return round(worked_ms / runs, 1) if runs else None


def whole_or_zero(value: Any) -> int:
    """Returns `value` if it is a whole number and not negative, and 0 otherwise."""
    return value if is_whole(value, 0, 2**53 - 1) else 0


def _number(value: Any) -> float | None:
    return float(value) if is_number(value) else None
