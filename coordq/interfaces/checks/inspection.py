"""What every check receives."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar, cast

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.tasks.queues.calls import NamespaceStats

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Inspection:
    """One run of the checks. What several of them need is read once."""

    client: Client
    shared: Callable[..., Any] | None = None
    """The dashboard's `Visit.shared`, so that its pages share the reads too."""

    # The options of `coordq fleet check`.
    agents_min: int = 1
    latency_max_s: float = 0.05
    timeout_s: float = 2.0

    _results: dict[Hashable, Any] = field(default_factory=dict, init=False)

    def read(self, method: Callable[..., T], /, *args: Hashable) -> T:
        """Calls a method of the client, unless another check has made the same call."""
        key = (method, args)
        if key not in self._results:
            self._results[key] = self.shared(method, *args) if self.shared else method(*args)
        return cast("T", self._results[key])

    @property
    def stats(self) -> NamespaceStats:
        """The queues and the live workers."""
        return self.read(self.client.stats)
