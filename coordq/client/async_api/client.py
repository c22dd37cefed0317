"""The async client: one object with an API for each subject."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import cached_property
from typing import TYPE_CHECKING, Self

from coordq import settings
from coordq.client import arguments
from coordq.client.async_api.agents import AsyncAgentsAPI
from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.async_api.breakers import AsyncBreakersAPI
from coordq.client.async_api.bus import AsyncBusAPI
from coordq.client.async_api.dead_letters import AsyncDeadLettersAPI
from coordq.client.async_api.events import read_events_async
from coordq.client.async_api.fleet import AsyncFleetAPI
from coordq.client.async_api.flows import AsyncFlowsAPI
from coordq.client.async_api.limits import AsyncLimitsAPI
from coordq.client.async_api.queues import AsyncQueuesAPI, read_stats
from coordq.client.async_api.routing import AsyncRoutingAPI
from coordq.client.async_api.schedules import AsyncSchedulesAPI
from coordq.client.async_api.sessions import AsyncSessionsAPI
from coordq.client.async_api.tasks import AsyncTasksAPI
from coordq.client.async_api.tenants import AsyncTenantsAPI
from coordq.client.async_api.topology import AsyncTopologyAPI
from coordq.client.async_api.workers import AsyncWorkersAPI
from coordq.client.consensus.fleet_store import FleetStore
from coordq.engine.async_engine import AsyncEngine
from coordq.work.events import Event
from coordq.work.queue import NamespaceStats

if TYPE_CHECKING:
    from coordq.client.async_api.coordination.consensus import AsyncConsensusAPI
    from coordq.client.async_api.coordination.gossip import AsyncGossipAPI
    from coordq.client.async_api.coordination.judges import AsyncJudgesAPI
    from coordq.client.async_api.coordination.verdicts import AsyncVerdictsAPI
    from coordq.client.async_api.state.memory import AsyncMemoryAPI
    from coordq.client.async_api.state.plans import AsyncPlansAPI


class AsyncClient(AsyncAPIBase):
    """A connection to a namespace, which event loops may share. Made by `connect_async`."""

    _consensus: AsyncConsensusAPI
    _gossip: AsyncGossipAPI
    _plans: AsyncPlansAPI

    def __init__(
        self, engine: AsyncEngine, *, consensus: str | None = None, gossip: str | None = None
    ) -> None:
        super().__init__(engine)
        self.engine = engine
        self._consensus_url = consensus or settings.get("CONSENSUS")
        self._gossip_seeds = gossip
        self.tasks = AsyncTasksAPI(engine, lambda: self.verdicts, lambda: self.memory)
        self.queues = AsyncQueuesAPI(engine)
        self.dead_letters = AsyncDeadLettersAPI(engine)
        self.workers = AsyncWorkersAPI(engine)
        self.flows = AsyncFlowsAPI(engine)
        self.schedules = AsyncSchedulesAPI(engine, self.tasks)
        self.limits = AsyncLimitsAPI(engine)
        self.tenants = AsyncTenantsAPI(engine)
        store = self._fleet_store()
        self.fleet = AsyncFleetAPI(engine, store)
        self.agents = AsyncAgentsAPI(engine, store)
        self.topology = AsyncTopologyAPI(engine, self.agents.directory, store)
        self.routing = AsyncRoutingAPI(engine, self.agents.directory)
        self.breakers = AsyncBreakersAPI(engine)
        self.bus = AsyncBusAPI(engine, self.routing, self.topology.view)
        self.sessions = AsyncSessionsAPI(engine)

    def _fleet_store(self) -> FleetStore | None:
        if self.consensus_url is None:
            return None
        return FleetStore(self._engine, lambda work: self.consensus._on_store(work))  # noqa: SLF001, PLW0108 - not for users; made on first use

    @property
    def namespace(self) -> str:
        """The part of the Redis that this client uses."""
        return self._namespace

    @property
    def gossip_seeds(self) -> str | None:
        """What was given as `gossip`."""
        return self._gossip_seeds

    @property
    def consensus_url(self) -> str | None:
        """The address of etcd, with its password; None if none is configured."""
        return self._consensus_url

    @property
    def consensus(self) -> AsyncConsensusAPI:
        """Leader elections, a registry and ordered logs, in etcd or else in this Redis."""
        if "_consensus" not in vars(self):
            from coordq.client.async_api.coordination.consensus import AsyncConsensusAPI

            # of threads that get here together, all use the first one's
            made = AsyncConsensusAPI(self.consensus_url, self._engine.address)
            vars(self).setdefault("_consensus", made)
        return self._consensus

    @cached_property
    def memory(self) -> AsyncMemoryAPI:
        """What the agents decided, tried and learned."""
        from coordq.client.async_api.state.memory import AsyncMemoryAPI

        return AsyncMemoryAPI(self._engine)

    @cached_property
    def judges(self) -> AsyncJudgesAPI:
        """The signed list of the agents that may sign verdicts."""
        from coordq.client.async_api.coordination.judges import AsyncJudgesAPI

        return AsyncJudgesAPI(self.consensus, self._namespace)

    @cached_property
    def verdicts(self) -> AsyncVerdictsAPI:
        """Verified results of tasks with a quorum, the records of judges, and evidence."""
        from coordq.client.async_api.coordination.verdicts import AsyncVerdictsAPI

        return AsyncVerdictsAPI(self._engine, self.judges)

    @property
    def plans(self) -> AsyncPlansAPI:
        """Plans and small shared values that many edit at once, also while they are cut off."""
        if "_plans" not in vars(self):
            from coordq.client.async_api.state.plans import AsyncPlansAPI

            vars(self).setdefault("_plans", AsyncPlansAPI(self._engine, self))
        return self._plans

    @property
    def gossip(self) -> AsyncGossipAPI:
        """Live members, their metadata and small broadcasts; they work while Redis is down."""
        if "_gossip" not in vars(self):
            from coordq.client.async_api.coordination.gossip import AsyncGossipAPI

            vars(self).setdefault("_gossip", AsyncGossipAPI(self.engine.address, self.gossip_seeds))
        return self._gossip

    async def stats(self) -> NamespaceStats:
        """Returns queues, counters and live workers at a glance."""
        return await read_stats(self._engine)

    def events(self, *, after: str = "0", follow: bool = False) -> AsyncIterator[Event]:
        """Yields what happened after a position in the event stream, oldest first.

        after: the `at` of an event, "0" for all that is kept, "$" for events from now on.
        follow: never ends, and waits for what happens next.

        Raises InvalidOption.
        """
        return read_events_async(self._engine, arguments.position(after), follow=follow)

    async def close(self) -> None:
        """Sends what is pending, and disconnects. An embedded server stops with its last client."""
        if "_plans" in vars(self):
            await self._plans.close()
        if "_consensus" in vars(self):
            await self._consensus.close()
        if "_gossip" in vars(self):
            await self._gossip.close()
        if "memory" in vars(self):
            await self.memory.close()
        await self.bus.close()
        await self.tasks.close()
        await self.flows.close()
        await self.breakers.flush()
        await self._engine.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
