"""The client, which exposes the API of each feature as an attribute."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Self

from coordq.base import features, settings
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import ClientClosed
from coordq.work.tasks import arguments

if TYPE_CHECKING:
    from coordq.coordination.consensus.api import AsyncConsensusAPI
    from coordq.coordination.consensus.fleet_store import FleetStore
    from coordq.coordination.gossip.api import AsyncGossipAPI
    from coordq.coordination.memory.api import AsyncMemoryAPI
    from coordq.coordination.plans.api import AsyncPlansAPI
    from coordq.coordination.verdicts.api import AsyncVerdictsAPI
    from coordq.coordination.verdicts.judges.api import AsyncJudgesAPI
    from coordq.fleet.agents.api import AsyncAgentsAPI
    from coordq.fleet.breakers.api import AsyncBreakersAPI
    from coordq.fleet.bus.api import AsyncBusAPI
    from coordq.fleet.bus.sessions.api import AsyncSessionsAPI
    from coordq.fleet.routing.api import AsyncRoutingAPI
    from coordq.fleet.supervisor.api import AsyncFleetAPI
    from coordq.fleet.topology.api import AsyncTopologyAPI
    from coordq.work.api import AsyncTasksAPI
    from coordq.work.flows.api import AsyncFlowsAPI
    from coordq.work.jobs.api import AsyncJobsAPI
    from coordq.work.limits.api import AsyncLimitsAPI
    from coordq.work.schedules.api import AsyncSchedulesAPI
    from coordq.work.tasks.catalog.api import AsyncCatalogAPI
    from coordq.work.tasks.dead_letters.api import AsyncDeadLettersAPI
    from coordq.work.tasks.events.model import Event
    from coordq.work.tasks.history.api import AsyncHistoryAPI
    from coordq.work.tasks.queues.api import AsyncQueuesAPI
    from coordq.work.tasks.queues.calls import NamespaceStats
    from coordq.work.tasks.tenants.api import AsyncTenantsAPI
    from coordq.work.worker.api import AsyncWorkersAPI


class AsyncClient:
    """A connection to a namespace, which event loops may share. Created by `connect_async`.

    Each attribute is the API of one feature, whose code is imported when it is first used.
    """

    tasks: AsyncTasksAPI
    """Enqueue tasks, wait for their results, and inspect, cancel or retry them."""
    jobs: AsyncJobsAPI
    """A first task and all that it causes: its cost, its stream, and stopping or erasing it."""
    queues: AsyncQueuesAPI
    """List, pause, configure and purge queues."""
    dead_letters: AsyncDeadLettersAPI
    """Tasks that have used up their retries."""
    history: AsyncHistoryAPI
    """Tasks that have ended, statistics for each task name, and deploys."""
    catalog: AsyncCatalogAPI
    """The tasks that workers have declared, with their schemas and options."""
    tenants: AsyncTenantsAPI
    """Tenants, and their shares of the queues."""
    limits: AsyncLimitsAPI
    """Rate limits, concurrency limits and quotas."""
    schedules: AsyncSchedulesAPI
    """Tasks that are enqueued at intervals or by cron."""
    flows: AsyncFlowsAPI
    """Graphs of tasks that depend on each other."""
    workers: AsyncWorkersAPI
    """List, drain and stop running workers."""
    fleet: AsyncFleetAPI
    """The health of all workers, their leader, and the read-only mode."""
    agents: AsyncAgentsAPI
    """The registry of agents, recommendations and load balancers."""
    topology: AsyncTopologyAPI
    """Which agents may send messages to each other."""
    routing: AsyncRoutingAPI
    """Find the agent whose interests match a text."""
    breakers: AsyncBreakersAPI
    """Circuit breakers."""
    bus: AsyncBusAPI
    """Publish and receive messages."""
    sessions: AsyncSessionsAPI
    """Conversations that all participants see in the same order."""
    consensus: AsyncConsensusAPI
    """Leader elections, a registry and ordered logs, in etcd or else in this Redis."""
    gossip: AsyncGossipAPI
    """List live members, share metadata and send small broadcasts, even while Redis is down."""
    judges: AsyncJudgesAPI
    """The signed list of the agents that may sign verdicts."""
    verdicts: AsyncVerdictsAPI
    """Tasks that a quorum of judges decides, the judges' track records, and evidence."""
    memory: AsyncMemoryAPI
    """Shared memory of what agents have decided, tried and learned."""
    plans: AsyncPlansAPI
    """Plans and small shared values that agents edit concurrently, even while disconnected."""

    def __init__(
        self, engine: AsyncEngine, *, consensus: str | None = None, gossip: str | None = None
    ) -> None:
        self.engine = engine
        engine.loss_detector.start_watching(engine.shards)
        self._consensus_url = consensus or settings.get("CONSENSUS")
        self._gossip_seeds = gossip
        self._is_closed = False

    if not TYPE_CHECKING:  # Hide `__getattr__`, or type checkers would accept any attribute.

        def __getattr__(self, name: str) -> Any:
            if name not in features.CLIENT_ATTRIBUTES:
                return object.__getattribute__(self, name)  # raises the usual AttributeError
            api = features.load_api_async(features.CLIENT_ATTRIBUTES[name])._for_client(self)  # noqa: SLF001
            return vars(self).setdefault(name, api)  # Racing threads all get the same instance.

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *features.CLIENT_ATTRIBUTES})

    def _check_open(self) -> None:
        """Raises ClientClosed after `close`, so that APIs cannot open connections that leak."""
        if self._is_closed:
            raise ClientClosed("The client is closed. Connect again.")

    def _fleet_store(self) -> FleetStore | None:
        """Returns the etcd store for the fleet's settings, or None if no etcd is configured."""
        if self.consensus_url is None:
            return None
        with features.loading:
            from coordq.coordination.consensus.fleet_store import FleetStore
        # The lambda postpones creating `self.consensus` until the store is used.
        return FleetStore(self.engine, lambda work: self.consensus._on_store(work))  # noqa: SLF001, PLW0108

    @property
    def namespace(self) -> str:
        """The namespace that this client uses."""
        return self.engine.namespace

    @property
    def gossip_seeds(self) -> str | None:
        """The gossip members that were given to `connect`; None if there were none."""
        return self._gossip_seeds

    @property
    def consensus_url(self) -> str | None:
        """The address of etcd, with its password; None if none is configured."""
        return self._consensus_url

    async def stats(self) -> NamespaceStats:
        """Returns an overview of the queues, counters and live workers."""
        with features.loading:
            from coordq.work.tasks.queues.stats import read_stats

        return await read_stats(self.engine)

    def events(self, *, after: str = "0", follow: bool = False) -> AsyncIterator[Event]:
        """Yields the events after a position in the event stream, oldest first.

        Args:
            after: The `at` of an event, "0" for all retained events, or "$" for events from now on.
                Defaults to "0".
            follow: Whether to keep waiting for new events indefinitely.

        Raises:
            InvalidOption: An option is not valid.
        """
        with features.loading:
            from coordq.work.tasks.events.api import read_events_async

        return read_events_async(self.engine, arguments.position(after), follow=follow)

    async def close(self) -> None:
        """Flushes pending writes and disconnects. An embedded server stops with its last client."""
        self._is_closed = True
        self.engine.begin_closing()
        try:
            for attribute, method in features.ON_CLOSE:
                if attribute in vars(self):
                    await getattr(vars(self)[attribute], method)()
        finally:
            await self.engine.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
