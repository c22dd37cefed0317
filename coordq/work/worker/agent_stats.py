"""Computes agent statistics from the totals in Redis and the info of live workers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import none_if_damaged, read_as
from coordq.engine.call import Call, as_dict, paged
from coordq.work.tasks.calls.agent_totals import NO_RUNS, AgentTotals, most_runs
from coordq.work.tasks.queues.worker_info import AgentCounts, WorkerInfo, read_worker_info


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


def get_worker_infos() -> Call[list[WorkerInfo]]:
    """Reads each worker's heartbeat info."""

    def read(reply: Any) -> list[WorkerInfo]:
        _cursor, _now, _heartbeats, infos, *_ = reply
        return list(map(read_worker_info, as_dict(infos).values()))

    return paged("supervisor/get_members", 0, (), read)


@dataclass(slots=True)
class _Totals:
    roles: set[str] = field(default_factory=set)
    workers: int = 0
    counts: AgentCounts = field(default_factory=AgentCounts)


def summarize(
    infos: Iterable[WorkerInfo],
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
    sums: defaultdict[str, _Totals] = defaultdict(_Totals)
    for info in infos:
        for name in agent_names(info):
            sums[name].workers += 1
        for agent in info.agents:
            if agent.role:
                sums[agent.name].roles.add(agent.role)
        for name, agent_counts in info.by_agent.items():
            sums[name].counts += agent_counts
    for name in claimants:
        sums[name].counts += AgentCounts(running=1)
    stored = stored or {}
    measured = (rates or {}).get("agents")
    rates_by_agent = measured if isinstance(measured, dict) else {}
    return tuple(
        _summary(name, sums[name], stored.get(name, NO_RUNS), rates_by_agent.get(name))
        for name in sorted({*sums, *stored})
    )


def _summary(name: str, total: _Totals, stored: AgentTotals, recent: Any) -> AgentStats:
    # There are two sources: the counters of live workers, and the totals stored in Redis. The
    # stored totals include the live workers' runs, but lag behind. Use the larger value,
    # because the sum would count runs twice.
    live = total.counts
    runs = most_runs(stored, AgentTotals(live.succeeded, live.failed, live.worked_ms))
    stats = none_if_damaged(read_as)(RecentAgentStats, recent) if recent else None
    roles = tuple(sorted(total.roles))
    return AgentStats(name, roles, total.workers, live.running, **runs._asdict(), recent=stats)


def agent_names(info: WorkerInfo) -> set[str]:
    """Returns the names of the agents that a worker has loaded or has counters for."""
    return {agent.name for agent in info.agents} | info.by_agent.keys()


# -- Computing success rates and averages ----------------------------------------------------------


def success_percent(succeeded: float, failed: float) -> float | None:
    """Returns the success rate in percent; None without runs."""
    runs = succeeded + failed
    return round(100 * succeeded / runs, 1) if runs else None


def mean_ms(worked_ms: float, runs: float) -> float | None:
    """Returns the mean duration; None without runs."""
    return round(worked_ms / runs, 1) if runs else None
