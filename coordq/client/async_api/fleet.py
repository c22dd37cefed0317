"""`client.fleet`: the workers of a namespace, their leader, and whether they may work."""

from __future__ import annotations

from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.consensus.fleet_store import FleetStore
from coordq.client.operations import fleet, ping
from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.ping import AgentPing
from coordq.fleet.membership.status import FleetStatus


class AsyncFleetAPI(AsyncAPIBase):
    """The workers of a namespace and the supervisor that leads them."""

    def __init__(self, engine: AsyncEngine, store: FleetStore | None = None) -> None:
        super().__init__(engine)
        self._store = store

    async def status(self) -> FleetStatus:
        """Returns the leader, the workers and their health, and whether the fleet may work.

        Without a leader this client judges their health, by the same rules.
        """
        return await self._run(fleet.status())

    async def ping(self, timeout: float = 2.0) -> tuple[AgentPing, ...]:
        """Measures the round trip to each agent, through its worker. Returns them by name.

        timeout: seconds, up to 60. An agent that has not answered by then is called silent. Agents
        outside of workers are not asked; their heartbeats tell of them. Raises InvalidOption.
        """
        return await self._run(ping.ping_agents(self._namespace, Directory(), timeout))

    async def forget(self, worker: str, *, by: str = "an operator") -> int:
        """Removes a worker that will not come back. Returns how many claims it gave back.

        Raises NotFound (worker-not-found), and Refused for a worker that still sends heartbeats.
        """
        return await self._run(fleet.forget_worker(self._shards, worker, by=by))

    async def set_expected_size(self, size: int | None) -> None:
        """Sets how many workers the fleet has. None: count them.

        With it a small part of the fleet knows that it is a minority, even after all missing
        workers were forgotten. Raises InvalidOption; with a consensus store NoMajority and
        WrongConsensusStore, without one NotReplicated.
        """
        await self._run(fleet.set_expected_size(self._store, size))

    async def use_lease_mode(self) -> bool:
        """Lets Redis elect the leaders again, in place of a consensus store.

        It needs no store. Topology, fleet size and overrides stay as Redis has them. Returns
        whether the fleet used a store. Raises Refused while a supervisor leads through it, and
        NotReplicated. Safe to repeat.
        """
        return await self._run(fleet.use_lease_mode(self._shards))

    async def set_read_only(self, on: bool, reason: str = "", *, by: str = "operator") -> bool:  # noqa: FBT001 - there is nothing else to say
        """Stops all new work, or allows it again. Returns whether that changed anything.

        On lasts until it is switched off: no leader ends it. Off also keeps a leader from making
        the fleet read-only by itself until the fleet has been complete once.
        """
        return await self._run(fleet.set_read_only(self._shards, on=on, reason=reason, by=by))
