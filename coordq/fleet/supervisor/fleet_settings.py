"""Changes the settings of a fleet, such as its topology and its expected size.

A fleet with a consensus store changes them there. In *lease mode*, where Redis alone elects the
leader, they are written to Redis, and a replica must confirm them if there is one.
"""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.engine.replication import replicated
from coordq.errors import NotReplicated
from coordq.fleet.supervisor.election_mode import get_binding
from coordq.fleet.supervisor.membership.member_list import set_fleet_policy
from coordq.fleet.supervisor.stored_settings import StoredSettings

if TYPE_CHECKING:
    from coordq.coordination.consensus.fleet_store import FleetStore

T = TypeVar("T")


async def write_in_lease_mode(
    engine: AsyncEngine, call: Call[T], is_done: Callable[[T], bool] = lambda _: True
) -> T:
    """Runs a call; where Redis has a replica, with durability="replica".

    Raises NotReplicated, and WrongConsensusStore if the fleet is not in lease mode.

    Args:
        is_done: False for a result that is a refusal.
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


async def set_expected_size(engine: AsyncEngine, store: FleetStore | None, size: int) -> None:
    """Sets how many workers the fleet has; 0: count them."""

    async def edit(settings: StoredSettings) -> StoredSettings:
        return replace(settings, expected_size=size)

    is_in_store = store is not None and await store.change(edit)
    if not is_in_store:
        await write_in_lease_mode(engine, set_fleet_policy("expect", size))
