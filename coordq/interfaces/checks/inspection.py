"""The context object that is passed to every health check."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, cast

from coordq.base.untrusted_data import has_shape

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.fleet.supervisor.membership.status import FleetStatus
    from coordq.work.tasks.queues.calls import NamespaceStats
    from coordq.work.tasks.queues.worker_info import WorkerView


@dataclass(frozen=True, slots=True)
class Inspection:
    """The context for one round of checks. It caches the reads that several checks need."""

    client: Client
    shared: Callable[..., Any] | None = None
    """The dashboard's `Visit.shared`, which lets checks and pages use the same cached reads."""

    # The options of `coordq fleet check`.
    agents_min: int = 1
    latency_max_s: float = 0.05
    timeout_s: float = 2.0

    _results: dict[Hashable, Any] = field(default_factory=dict, init=False)

    def read[T](self, method: Callable[..., T], /, *args: Hashable) -> T:
        """Calls a client method, or returns the cached result of an identical earlier call."""
        key = (method, args)
        if key not in self._results:
            self._results[key] = self.shared(method, *args) if self.shared else method(*args)
        return cast("T", self._results[key])

    @property
    def stats(self) -> NamespaceStats:
        """The queues and the registered workers."""
        return self.read(self.client.stats)

    @property
    def fleet(self) -> FleetStatus:
        """The leader, the health of the workers, and the groups of `coordq fleet up`."""
        return self.read(self.client.fleet.status)

    @property
    def live_workers(self) -> list[WorkerView]:
        """The registered workers, excluding dead and unreachable workers."""
        return self.fleet.only_reachable(self.stats.workers)

    def on_demand(self, kind: Literal["agents", "queues"]) -> set[str]:
        """Returns the agents or queues whose workers `coordq fleet up` starts on demand."""
        key = f"{kind}_on_demand"
        names: set[str] = set()
        for spawner in self.fleet.groups:
            if has_shape(spawner, {"groups": [{key: [str]}]}):
                names.update(name for group in spawner["groups"] for name in group[key])
        return names
