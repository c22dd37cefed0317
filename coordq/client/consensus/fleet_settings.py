"""Changes topology and fleet size: through the consensus store, or in lease mode with a replica."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.engine.replication import replicated
from coordq.errors import NotReplicated
from coordq.fleet.membership.member_list import set_fleet_policy
from coordq.fleet.store_binding import get_binding
from coordq.fleet.stored_settings import StoredSettings, StoredTopology
from coordq.fleet.topology import store as topology_store
from coordq.fleet.topology.topology import Topology

if TYPE_CHECKING:
    from coordq.client.consensus.fleet_store import FleetStore

T = TypeVar("T")


async def write_in_lease_mode(
    engine: AsyncEngine, call: Call[T], is_done: Callable[[T], bool] = lambda _: True
) -> T:
    """Runs a call; where Redis has a replica, with durability="replica".

    is_done: false for a result that is a refusal.
    Raises NotReplicated, and WrongConsensusStore if the fleet is not in lease mode.
    """

    def check(result: T, is_confirmed: bool) -> T:  # noqa: FBT001 - called by position
        if is_done(result) and not is_confirmed:
            raise NotReplicated(
                "The change is on the primary, but no replica has confirmed it, so a failover may "
                "lose it. Check the replicas, and repeat it.",
                ids=[],
            )
        return result

    binding = await engine.run(get_binding(call.shard))
    return await engine.run(replicated(call, check) if binding.has_replicas else call)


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
            raise topology_store.version_conflict(current.version, expected_version)
        binding = await engine.run(get_binding())
        texts = topology_store.stored_texts(topology, by, reason)
        new = StoredTopology(current.version + 1, binding.now_ms, *texts)
        return settings if new.text == current.text else replace(settings, topology=new)

    if store is None or not await store.change(edit, epoch=epoch):
        call = topology_store.set_topology(
            topology, expected_version=expected_version, by=by, reason=reason, epoch=epoch
        )
        await write_in_lease_mode(engine, call)


async def set_expected_size(engine: AsyncEngine, store: FleetStore | None, size: int) -> None:
    """Sets how many workers the fleet has; 0: count them."""

    async def edit(settings: StoredSettings) -> StoredSettings:
        return replace(settings, expected_size=size)

    if store is None or not await store.change(edit):
        await write_in_lease_mode(engine, set_fleet_policy("expect", size))
