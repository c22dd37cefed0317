# Generated from ../client.py by scripts/generate_sync_client.py: do not edit.
"""The sync client: one object with an API for each subject."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import TYPE_CHECKING, Self

from coordq import settings
from coordq.client import arguments
from coordq.client.async_api._sync.agents import AgentsAPI
from coordq.client.async_api._sync.base import APIBase
from coordq.client.async_api._sync.breakers import BreakersAPI
from coordq.client.async_api._sync.bus import BusAPI
from coordq.client.async_api._sync.dead_letters import DeadLettersAPI
from coordq.client.async_api._sync.events import read_events
from coordq.client.async_api._sync.fleet import FleetAPI
from coordq.client.async_api._sync.flows import FlowsAPI
from coordq.client.async_api._sync.limits import LimitsAPI
from coordq.client.async_api._sync.queues import QueuesAPI, read_stats
from coordq.client.async_api._sync.routing import RoutingAPI
from coordq.client.async_api._sync.schedules import SchedulesAPI
from coordq.client.async_api._sync.sessions import SessionsAPI
from coordq.client.async_api._sync.tasks import TasksAPI
from coordq.client.async_api._sync.tenants import TenantsAPI
from coordq.client.async_api._sync.topology import TopologyAPI
from coordq.client.async_api._sync.workers import WorkersAPI
from coordq.client.consensus._sync.fleet_store import FleetStore
from coordq.engine.sync_engine import Engine
from coordq.work.events import Event
from coordq.work.queue import NamespaceStats

if TYPE_CHECKING:
    from coordq.client.async_api.coordination._sync.consensus import ConsensusAPI
    from coordq.client.async_api.coordination._sync.gossip import GossipAPI
    from coordq.client.async_api.coordination._sync.judges import JudgesAPI
    from coordq.client.async_api.coordination._sync.verdicts import VerdictsAPI
    from coordq.client.async_api.state._sync.memory import MemoryAPI
    from coordq.client.async_api.state._sync.plans import PlansAPI


class Client(APIBase):
    """A connection to a namespace, which threads may share. Made by `connect`."""

    _consensus: ConsensusAPI
    _gossip: GossipAPI
    _plans: PlansAPI

    def __init__(
        self, engine: Engine, *, consensus: str | None = None, gossip: str | None = None
    ) -> None:
        super().__init__(engine)
        self.engine = engine
        self._consensus_url = consensus or settings.get("CONSENSUS")
        self._gossip_seeds = gossip
        self.tasks = TasksAPI(engine, lambda: self.verdicts, lambda: self.memory)
        self.queues = QueuesAPI(engine)
        self.dead_letters = DeadLettersAPI(engine)
        self.workers = WorkersAPI(engine)
        self.flows = FlowsAPI(engine)
        self.schedules = SchedulesAPI(engine, self.tasks)
        self.limits = LimitsAPI(engine)
        self.tenants = TenantsAPI(engine)
        store = self._fleet_store()
        self.fleet = FleetAPI(engine, store)
        self.agents = AgentsAPI(engine, store)
        self.topology = TopologyAPI(engine, self.agents.directory, store)
        self.routing = RoutingAPI(engine, self.agents.directory)
        self.breakers = BreakersAPI(engine)
        self.bus = BusAPI(engine, self.routing, self.topology.view)
        self.sessions = SessionsAPI(engine)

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
    def consensus(self) -> ConsensusAPI:
        """Leader elections, a registry and ordered logs, in etcd or else in this Redis."""
        if "_consensus" not in vars(self):
            from coordq.client.async_api.coordination._sync.consensus import ConsensusAPI

            # of threads that get here together, all use the first one's
            made = ConsensusAPI(self.consensus_url, self._engine.address)
            vars(self).setdefault("_consensus", made)
        return self._consensus

    @cached_property
    def memory(self) -> MemoryAPI:
        """What the agents decided, tried and learned."""
        from coordq.client.async_api.state._sync.memory import MemoryAPI

        return MemoryAPI(self._engine)

    @cached_property
    def judges(self) -> JudgesAPI:
        """The signed list of the agents that may sign verdicts."""
        from coordq.client.async_api.coordination._sync.judges import JudgesAPI

        return JudgesAPI(self.consensus, self._namespace)

    @cached_property
    def verdicts(self) -> VerdictsAPI:
        """Verified results of tasks with a quorum, the records of judges, and evidence."""
        from coordq.client.async_api.coordination._sync.verdicts import VerdictsAPI

        return VerdictsAPI(self._engine, self.judges)

    @property
    def plans(self) -> PlansAPI:
        """Plans and small shared values that many edit at once, also while they are cut off."""
        if "_plans" not in vars(self):
            from coordq.client.async_api.state._sync.plans import PlansAPI

            vars(self).setdefault("_plans", PlansAPI(self._engine, self))
        return self._plans

    @property
    def gossip(self) -> GossipAPI:
        """Live members, their metadata and small broadcasts; they work while Redis is down."""
        if "_gossip" not in vars(self):
            from coordq.client.async_api.coordination._sync.gossip import GossipAPI

            vars(self).setdefault("_gossip", GossipAPI(self.engine.address, self.gossip_seeds))
        return self._gossip

    def stats(self) -> NamespaceStats:
        """Returns queues, counters and live workers at a glance."""
        return read_stats(self._engine)

    def events(self, *, after: str = "0", follow: bool = False) -> Iterator[Event]:
        """Yields what happened after a position in the event stream, oldest first.

        after: the `at` of an event, "0" for all that is kept, "$" for events from now on.
        follow: never ends, and waits for what happens next.

        Raises InvalidOption.
        """
        return read_events(self._engine, arguments.position(after), follow=follow)

    def close(self) -> None:
        """Sends what is pending, and disconnects. An embedded server stops with its last client."""
        if "_plans" in vars(self):
            self._plans.close()
        if "_consensus" in vars(self):
            self._consensus.close()
        if "_gossip" in vars(self):
            self._gossip.close()
        if "memory" in vars(self):
            self.memory.close()
        self.bus.close()
        self.tasks.close()
        self.flows.close()
        self.breakers.flush()
        self._engine.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
