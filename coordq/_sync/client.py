# Generated from ../client.py by scripts/generate: do not edit.
"""The client, which exposes the API of each feature as an attribute."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Self

from coordq.base import features, settings
from coordq.engine.sync_engine import Engine
from coordq.errors import ClientClosed
from coordq.work.tasks import arguments

if TYPE_CHECKING:
    from coordq.coordination.consensus._sync.api import ConsensusAPI
    from coordq.coordination.consensus._sync.fleet_store import FleetStore
    from coordq.coordination.gossip._sync.api import GossipAPI
    from coordq.coordination.memory._sync.api import MemoryAPI
    from coordq.coordination.plans._sync.api import PlansAPI
    from coordq.coordination.verdicts._sync.api import VerdictsAPI
    from coordq.coordination.verdicts.judges._sync.api import JudgesAPI
    from coordq.fleet.agents._sync.api import AgentsAPI
    from coordq.fleet.breakers._sync.api import BreakersAPI
    from coordq.fleet.bus._sync.api import BusAPI
    from coordq.fleet.bus.sessions._sync.api import SessionsAPI
    from coordq.fleet.routing._sync.api import RoutingAPI
    from coordq.fleet.supervisor._sync.api import FleetAPI
    from coordq.fleet.topology._sync.api import TopologyAPI
    from coordq.work._sync.api import TasksAPI
    from coordq.work.flows._sync.api import FlowsAPI
    from coordq.work.jobs._sync.api import JobsAPI
    from coordq.work.limits._sync.api import LimitsAPI
    from coordq.work.schedules._sync.api import SchedulesAPI
    from coordq.work.tasks.catalog._sync.api import CatalogAPI
    from coordq.work.tasks.dead_letters._sync.api import DeadLettersAPI
    from coordq.work.tasks.events.model import Event
    from coordq.work.tasks.history._sync.api import HistoryAPI
    from coordq.work.tasks.queues._sync.api import QueuesAPI
    from coordq.work.tasks.queues.calls import NamespaceStats
    from coordq.work.tasks.tenants._sync.api import TenantsAPI
    from coordq.work.worker._sync.api import WorkersAPI


class Client:
    """A connection to a namespace, which threads may share. Created by `connect`.

    Each attribute is the API of one feature, whose code is imported when it is first used.
    """

    tasks: TasksAPI
    """Enqueue tasks, wait for their results, and inspect, cancel or retry them."""
    jobs: JobsAPI
    """A first task and all that it causes: its cost, its stream, and stopping or erasing it."""
    queues: QueuesAPI
    """List, pause, configure and purge queues."""
    dead_letters: DeadLettersAPI
    """Tasks that have used up their retries."""
    history: HistoryAPI
    """Tasks that have ended, statistics for each task name, and deploys."""
    catalog: CatalogAPI
    """The tasks that workers have declared, with their schemas and options."""
    tenants: TenantsAPI
    """Tenants, and their shares of the queues."""
    limits: LimitsAPI
    """Rate limits, concurrency limits and quotas."""
    schedules: SchedulesAPI
    """Tasks that are enqueued at intervals or by cron."""
    flows: FlowsAPI
    """Graphs of tasks that depend on each other."""
    workers: WorkersAPI
    """List, drain and stop running workers."""
    fleet: FleetAPI
    """The health of all workers, their leader, and the read-only mode."""
    agents: AgentsAPI
    """The registry of agents, recommendations and load balancers."""
    topology: TopologyAPI
    """Which agents may send messages to each other."""
    routing: RoutingAPI
    """Find the agent whose interests match a text."""
    breakers: BreakersAPI
    """Circuit breakers."""
    bus: BusAPI
    """Publish and receive messages."""
    sessions: SessionsAPI
    """Conversations that all participants see in the same order."""
    consensus: ConsensusAPI
    """Leader elections, a registry and ordered logs, in etcd or else in this Redis."""
    gossip: GossipAPI
    """List live members, share metadata and send small broadcasts, even while Redis is down."""
    judges: JudgesAPI
    """The signed list of the agents that may sign verdicts."""
    verdicts: VerdictsAPI
    """Tasks that a quorum of judges decides, the judges' track records, and evidence."""
    memory: MemoryAPI
    """Shared memory of what agents have decided, tried and learned."""
    plans: PlansAPI
    """Plans and small shared values that agents edit concurrently, even while disconnected."""

    def __init__(
        self, engine: Engine, *, consensus: str | None = None, gossip: str | None = None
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
            api = features.load_api(features.CLIENT_ATTRIBUTES[name])._for_client(self)  # noqa: SLF001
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
            from coordq.coordination.consensus._sync.fleet_store import FleetStore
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

    def stats(self) -> NamespaceStats:
        """Returns an overview of the queues, counters and live workers."""
        with features.loading:
            from coordq.work.tasks.queues._sync.stats import read_stats

        return read_stats(self.engine)

    def events(self, *, after: str = "0", follow: bool = False) -> Iterator[Event]:
        """Yields the events after a position in the event stream, oldest first.

        Args:
            after: The `at` of an event, "0" for all retained events, or "$" for events from now on.
                Defaults to "0".
            follow: Whether to keep waiting for new events indefinitely.

        Raises:
            InvalidOption: An option is not valid.
        """
        with features.loading:
            from coordq.work.tasks.events._sync.api import read_events

        return read_events(self.engine, arguments.position(after), follow=follow)

    def close(self) -> None:
        """Flushes pending writes and disconnects. An embedded server stops with its last client."""
        self._is_closed = True
        self.engine.begin_closing()
        try:
            for attribute, method in features.ON_CLOSE:
                if attribute in vars(self):
                    getattr(vars(self)[attribute], method)()
        finally:
            self.engine.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
