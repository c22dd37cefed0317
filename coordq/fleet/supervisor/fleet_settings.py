"""Changes the settings of a fleet, such as its topology and its expected size.

A fleet with a consensus store changes them there. In *lease mode*, where Redis alone elects the
leader, they are written to Redis.
"""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.supervisor.membership.member_list import set_fleet_policy
from coordq.fleet.supervisor.stored_settings import StoredSettings

if TYPE_CHECKING:
    from coordq.coordination.consensus.fleet_store import FleetStore


async def set_expected_size(engine: AsyncEngine, store: FleetStore | None, size: int) -> None:
    """Sets how many workers the fleet has; 0: count them."""

    async def edit(settings: StoredSettings) -> StoredSettings:
        return replace(settings, expected_size=size)

    is_in_store = store is not None and await store.change(edit)
    if not is_in_store:
        await engine.run(set_fleet_policy("expect", size))
