"""A process's copy of the topology of agents."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from typing import Final

from coordq.engine.async_engine import AsyncEngine
from coordq.fleet import own_changes
from coordq.fleet.topology import store
from coordq.fleet.topology.access import AccessView

MAX_AGE_S: Final = 1.0
"""For so long a cached topology is used without asking Redis."""


class TopologyCache:
    """The topology as a client knows it, and when its version was last compared."""

    __slots__ = ("_engine", "_known")

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._known = AccessView(), float("-inf")

    @property
    def view(self) -> AccessView:
        """The topology of the last comparison."""
        return self._known[0]

    def fresh(self, now_s: float, max_age_s: float) -> bool:
        """Returns whether it need not be compared."""
        at_s = self._known[1]
        return now_s - at_s < max_age_s and not own_changes.TOPOLOGY.changed_since(at_s)

    async def compare(self, now_s: float) -> AccessView:
        """Reads the version, and the topology only if there is a newer one."""
        view, at_s = self._known
        found = await self._engine.run(store.get_topology(view.version if at_s >= 0 else None))
        if found is not None:
            view = AccessView(found.version, found.topology)
        if now_s >= self._known[1]:  # else a later comparison was faster
            self._known = view, now_s
        return view
