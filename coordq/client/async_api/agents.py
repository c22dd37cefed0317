"""`client.agents`: which agents exist, what they can do, and how busy they are."""

from __future__ import annotations

import builtins
from collections.abc import Collection
from functools import cached_property
from typing import TYPE_CHECKING, Any

from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.consensus.fleet_store import FleetStore
from coordq.client.operations import agent_selection, agents, fleet
from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.agents.agent_profile import TTL_S
from coordq.fleet.agents.directory import AgentView, Directory
from coordq.fleet.agents.recommend import Recommendation
from coordq.fleet.agents.registry import StandIn
from coordq.fleet.agents.stats import AgentStats

if TYPE_CHECKING:
    from coordq.client.memory.at_work.track_records import TrackRecordCache


class AsyncAgentsAPI(AsyncAPIBase):
    """The registry of agents, of which this client keeps a copy that each call updates.

    Workers register the agents that they host. Agents outside of workers are registered here, and
    are online as long as they send heartbeats.
    """

    def __init__(self, engine: AsyncEngine, store: FleetStore | None = None) -> None:
        super().__init__(engine)
        self._store = store
        self.directory = Directory()
        self._breakers = agent_selection.BreakerSnapshot()

    @cached_property
    def _records(self) -> TrackRecordCache:
        from coordq.client.memory.at_work.track_records import TrackRecordCache

        return TrackRecordCache(self._namespace, self._shards)

    async def register(
        self,
        name: str,
        *,
        ttl: float = TTL_S,
        load: float | None = None,
        expected_version: int | None = None,
        **profile: Any,
    ) -> AgentView:
        """Registers an agent that no worker hosts, or replaces its profile.

        ttl: seconds for which it is online after each `heartbeat`.
        load: from 0, idle, to 1, busy.
        expected_version: the version that it must have; 0 for an agent that must be new.
        The profile has the fields of coordq.Agent: role, capabilities, tasks, persona, interests,
        zone, max_concurrency, weight, stand_ins.

        Raises InvalidInput (invalid-agent), InvalidOption, Conflict, and Refused for an agent that
        workers host.
        """
        return await self._run(
            agents.register(
                self.directory,
                name,
                ttl=ttl,
                load=load,
                expected_version=expected_version,
                **profile,
            )
        )

    async def heartbeat(self, name: str, *, load: float | None = None) -> float:
        """Keeps an agent outside of workers online. Returns for how many seconds.

        Raises AgentNotFound, and Refused for an agent that workers host.
        """
        return await self._run(agents.heartbeat(name, load))

    async def update(
        self,
        name: str,
        *,
        expected_version: int | None = None,
        by: str = "operator",
        **changes: Any,
    ) -> AgentView:
        """Overrides parts of an agent's own profile, also after restarts. None ends an override.

        It can change interests, zone, max_concurrency, weight and stand_ins.
        expected_version: the version that the agent must have. Without it the change is merged
        with concurrent ones.

        Raises AgentNotFound, InvalidInput (invalid-agent), Conflict.
        """
        return await self._run(
            agents.update(
                self._store,
                self.directory,
                name,
                expected_version=expected_version,
                by=by,
                **changes,
            )
        )

    async def unregister(self, name: str, *, forget: bool = False) -> bool:
        """Marks an agent outside of workers as offline. Returns whether that changed anything.

        forget: deletes it and its statistics; possible for any agent that no worker hosts now.
        Raises AgentNotFound, Refused for an agent that workers host; with `forget` NotReplicated.
        """
        return await self._run(agents.unregister(self._store, name, forget=forget))

    async def get(self, name: str) -> AgentView:
        """Returns one agent as it is now. Raises AgentNotFound."""
        return await self._run(agents.get(self.directory, name))

    async def list(self) -> builtins.list[AgentView]:
        """Returns all known agents as they are now, by name."""
        return await self._run(agents.list_agents(self.directory))

    async def find(
        self,
        *,
        role: str = "",
        capabilities: Collection[str] = (),
        task: str = "",
        zone: str = "",
        text: str = "",
        max_load: float | None = None,
        state: str = "online",
        limit: int | None = 100,
    ) -> builtins.list[AgentView]:
        """Returns agents that meet all conditions: best match of `text` first, then least busy.

        capabilities: it has all of them. task: it can run this task.
        text: words in its name, role, capabilities, tasks, interests or persona. One is enough.
        max_load: it is busy to at most this share, from 0 to 1. The figure is up to 2 s old.
        state: online (hosted or external), hosted, external, offline or all.
        limit: how many to return. None: all.

        Raises InvalidOption, InvalidInput (invalid-name).
        """
        return await self._run(
            agents.find(
                self.directory,
                limit,
                role=role,
                capabilities=capabilities,
                task=task,
                zone=zone,
                text=text,
                max_load=max_load,
                state=state,
            )
        )

    async def recommend(
        self,
        task: str = "",
        *,
        limit: int = 3,
        preferred_capabilities: Collection[str] = (),
        role: str = "",
        capabilities: Collection[str] = (),
        zone: str = "",
        text: str = "",
        max_load: float | None = None,
        similar_to: str = "",
    ) -> builtins.list[Recommendation]:
        """Recommends up to `limit` agents for some work, best first, with a score and reasons.

        An agent must meet all conditions, which are those of `client.agents.find`. The score, from
        0 to 1, counts its preferred capabilities, how free it is, how often it succeeds and how
        fast it is. Agents whose breaker, `agent:<name>`, is open are left out.

        Success counts above all at `task` and at tasks whose names share words with it; see
        `client.memory.track_records`. similar_to: a task name to use for that instead, which the
        agents need not have.

        Raises InvalidOption, InvalidInput (invalid-name).
        """
        return await self._run(
            agent_selection.recommend_agents(
                self.directory,
                self._breakers,
                limit,
                preferred=preferred_capabilities,
                records=self._records,
                similar_to=similar_to,
                task=task,
                role=role,
                capabilities=capabilities,
                zone=zone,
                text=text,
                max_load=max_load,
            )
        )

    async def stats(self) -> tuple[AgentStats, ...]:
        """Returns successes, failures, durations and running tasks of each agent.

        They outlive workers, which add to them once per heartbeat, and include the runs of agents
        outside workers. While a supervisor leads, there are also rates of the last minute.
        """
        return await self._run(fleet.agent_stats(self._namespace, self._shards))

    async def set_stand_in(self, name: str, stand_in: str | None, *, by: str = "operator") -> None:
        """Lets `stand_in` act for an agent until that is online again. None ends it.

        Raises AgentNotFound, and Refused when they would stand in for each other.
        """
        await self._run(agents.set_stand_in(name, stand_in, by=by))

    async def stand_ins(self) -> dict[str, StandIn]:
        """Returns who acts for whom, by the name of the absent agent."""
        return await self._run(agents.stand_ins(self.directory))
