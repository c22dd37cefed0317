"""Notices which agents have gone, and activates their stand-ins.

Workers unregister their agents when they end. Crashed workers cannot, and agents outside of workers
just fall silent. Lists of agents are right in any case; this service records the events, and gives
an absent agent the first of its stand-ins that is there.
"""

from __future__ import annotations

from typing import ClassVar, Final

from coordq.fleet.agents.calls import expire_agents
from coordq.fleet.supervisor.leader_service import LeaderService, LeadershipTerm

EVERY_S: Final = 2.0
"""As often as heartbeats come: nothing is known sooner."""


class AgentMonitor(LeaderService):
    """Updates the registry of agents."""

    name: ClassVar[str] = "agent-monitor"

    async def run_once(self, term: LeadershipTerm) -> float:
        """Checks all pairs of agent and worker."""
        left, replaced = await term.run(expire_agents(term.epoch))
        self.counts["left"] += left
        self.counts["stand_ins"] += replaced
        return EVERY_S
