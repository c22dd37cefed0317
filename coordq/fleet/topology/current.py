"""Caches the current topology, and replaces it in Redis or the consensus store."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from coordq.engine import agent_keys, keys
from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.agents.calls import read_stand_ins, resolve_stand_ins
from coordq.fleet.supervisor import cache_invalidation
from coordq.fleet.supervisor.election_mode import get_binding
from coordq.fleet.supervisor.stored_settings import StoredSettings, StoredTopology
from coordq.fleet.topology import calls
from coordq.fleet.topology.access import AccessView
from coordq.fleet.topology.model import Topology

if TYPE_CHECKING:
    from coordq.coordination.consensus.fleet_store import FleetStore


MAX_AGE_S: Final = 1.0
"""How long a cached topology is used without checking Redis."""


class TopologyCache:
    """A client's cached copy of the topology."""

    __slots__ = ("_engine", "_known")

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._known = AccessView(), 0, float("-inf")
        """The cached topology, the time it was set, and the time of the last check in Redis.

        A single tuple lets all three values be replaced atomically.
        """

    @property
    def view(self) -> AccessView:
        """The cached topology, as of the last check."""
        view, _, _ = self._known
        return view

    def fresh(self, now_s: float, max_age_s: float) -> bool:
        """Returns whether the cached topology can be used without checking Redis."""
        _, _, compared_s = self._known
        return now_s - compared_s < max_age_s and not cache_invalidation.TOPOLOGY.changed_since(
            compared_s
        )

    async def compare(self, now_s: float) -> AccessView:
        """Refreshes the cache. The topology itself is fetched only if its version has changed."""
        view, set_ms, compared_s = self._known
        known_version = view.version if compared_s >= 0 else None  # None forces the first fetch.
        newer = await self._engine.run(calls.get_topology(known_version, set_ms))
        if newer is not None:
            view = AccessView(newer.version, newer.topology)
            set_ms = newer.set_ms
        if view.topology is not None:
            stand_ins = await get_stand_ins(self._engine)
            if stand_ins != view.stand_ins:
                view = AccessView(view.version, view.topology, stand_ins)
        _, _, compared_s = self._known
        if now_s >= compared_s:  # Do not overwrite the result of a more recent check.
            self._known = view, set_ms, now_s
        return view


async def get_stand_ins(engine: AsyncEngine) -> dict[str, str]:
    """Maps each absent agent to the agent that acts for it."""
    key = agent_keys.stand_ins(keys.root(engine.namespace, 0))
    return resolve_stand_ins(read_stand_ins(await engine.execute_text(0, "HGETALL", key)))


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
    """Sets a valid topology, or removes it. Raises Conflict.

    Args:
        epoch: The leader's epoch, or None for an operator.
    """

    async def edit(settings: StoredSettings) -> StoredSettings:
        current = settings.topology
        if expected_version not in (None, current.version):
            raise calls.version_conflict(current.version, expected_version)
        binding = await engine.run(get_binding())
        texts = calls.stored_texts(topology, by, reason)
        new = StoredTopology(current.version + 1, binding.now_ms, *texts)
        return settings if new.text == current.text else replace(settings, topology=new)

    is_in_store = store is not None and await store.change(edit, epoch=epoch)
    if not is_in_store:
        call = calls.set_topology(
            topology, expected_version=expected_version, by=by, reason=reason, epoch=epoch
        )
        await engine.run(call)
