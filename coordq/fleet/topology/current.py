"""The current topology: a process's copy of it, and how it is replaced."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.supervisor import cache_invalidation
from coordq.fleet.supervisor.election_mode import get_binding
from coordq.fleet.supervisor.fleet_settings import write_in_lease_mode
from coordq.fleet.supervisor.stored_settings import StoredSettings, StoredTopology
from coordq.fleet.topology import calls
from coordq.fleet.topology.access import AccessView
from coordq.fleet.topology.model import Topology

if TYPE_CHECKING:
    from coordq.coordination.consensus.fleet_store import FleetStore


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
        return now_s - at_s < max_age_s and not cache_invalidation.TOPOLOGY.changed_since(at_s)

    async def compare(self, now_s: float) -> AccessView:
        """Reads the version, and the topology only if there is a newer one."""
        view, at_s = self._known
        found = await self._engine.run(calls.get_topology(view.version if at_s >= 0 else None))
        if found is not None:
            view = AccessView(found.version, found.topology)
        if now_s >= self._known[1]:  # else a later comparison was faster
            self._known = view, now_s
        return view


async def set_topology(
    engine: AsyncEngine,
    store: FleetStore | None,
    topology: Topology | None,
    *,
    expected_version: int | None,
    by: str,
    reason: str,
    epoch: int | None = None,
) -> None:
    """Sets a valid topology, or removes it. epoch: that of a leader. Raises Conflict."""

    async def edit(settings: StoredSettings) -> StoredSettings:
        current = settings.topology
        if expected_version not in (None, current.version):
            raise calls.version_conflict(current.version, expected_version)
        binding = await engine.run(get_binding())
        texts = calls.stored_texts(topology, by, reason)
        new = StoredTopology(current.version + 1, binding.now_ms, *texts)
        return settings if new.text == current.text else replace(settings, topology=new)

    if store is None or not await store.change(edit, epoch=epoch):
        call = calls.set_topology(
            topology, expected_version=expected_version, by=by, reason=reason, epoch=epoch
        )
        await write_in_lease_mode(engine, call)
