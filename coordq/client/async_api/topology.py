"""`client.topology`: which agents may send messages to which."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.consensus.fleet_store import FleetStore
from coordq.client.operations import topology
from coordq.clock import monotonic
from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.agents.directory import Directory
from coordq.fleet.topology.access import AccessDecision, AccessView
from coordq.fleet.topology.diff import TopologyDiff
from coordq.fleet.topology.store import TopologyVersion
from coordq.fleet.topology.topology import Topology


class AsyncTopologyAPI(AsyncAPIBase):
    """The topology of a namespace's agents, and its earlier versions."""

    def __init__(
        self, engine: AsyncEngine, directory: Directory, store: FleetStore | None = None
    ) -> None:
        super().__init__(engine)
        self._store = store
        self._directory = directory
        self._cache = topology.TopologyCache()

    async def set(
        self,
        kind: str | Topology,
        members: Iterable[str] | None = None,
        /,
        *,
        expected_version: int | None = None,
        by: str = "operator",
        reason: str = "",
        **options: Any,
    ) -> TopologyVersion:
        """Sets the topology. This process follows at once, others within a second.

        kind: mesh, star, ring, tree, groups or graph; auto for one that the leading supervisor
            adapts to size and load; or a complete coordq.Topology.
        members: names of agents. Default: all that are online.
        expected_version: the version that must be set now; 0 for none.
        by, reason: for the event and the history.
        Other options: `hub` of a star; `fanout` or `reports` of a tree; `group_size` or `groups`;
        `links`, `one_way`, `acyclic` and `reports` of a graph; for all kinds `degree_max`,
        `non_members`, `in_flight` and `adapt`. See coordq.Topology.

        Raises InvalidInput (invalid-topology), which names the agents concerned, InvalidInput
        (invalid-name), Conflict; with a consensus store NoMajority and WrongConsensusStore, without
        one NotReplicated.
        """
        return await self._run(
            topology.put(
                self._store,
                self._directory,
                kind,
                members,
                options,
                expected_version=expected_version,
                by=by,
                reason=reason,
            )
        )

    async def plan(
        self, kind: str | Topology, members: Iterable[str] | None = None, /, **options: Any
    ) -> TopologyDiff:
        """Returns what `set` would change, and the problems it would have. Changes nothing."""
        return await self._run(topology.plan(self._directory, kind, members, options))

    async def get(self) -> TopologyVersion:
        """Returns the topology; version 0 if none was ever set. Raises UnrecognizedData."""
        return await self._run(topology.get())

    async def available_agents(self) -> list[str]:
        """Returns the names of all online agents: the members of a topology by default."""
        return await self._run(topology.available_agents(self._directory))

    async def history(self) -> tuple[TopologyVersion, ...]:
        """Returns the last 32 versions, newest first."""
        return await self._run(topology.history())

    async def restore(
        self, version: int, *, expected_version: int | None = None, by: str = "operator"
    ) -> TopologyVersion:
        """Sets an earlier version again, as a new one.

        Raises NotFound (topology-not-found), Conflict.
        """
        return await self._run(
            topology.restore(self._store, version, expected_version=expected_version, by=by)
        )

    async def clear(
        self, *, expected_version: int | None = None, by: str = "operator", reason: str = ""
    ) -> TopologyVersion:
        """Removes the topology: every agent may send to every other. Raises Conflict."""
        return await self._run(
            topology.clear(self._store, expected_version=expected_version, by=by, reason=reason)
        )

    async def view(self, *, max_age: float = topology.MAX_AGE_S) -> AccessView:
        """Returns the topology in a form that answers who may send to whom.

        It is cached. After `max_age` seconds its version is compared with Redis, and it is fetched
        again if there is a newer one.
        """
        now_s = monotonic()
        if self._cache.fresh(now_s, max_age):
            return self._cache.view
        return await self._run(self._cache.compare(now_s))

    async def can_send(self, sender: str, receiver: str) -> AccessDecision:
        """Returns whether one agent may send to another now, and if not, why.

        The decision is true or false itself. "" stands for somebody who is no agent.
        """
        return (await self.view()).can_send(sender, receiver)
