# Generated from ../fleet_settings.py by scripts/generate_sync_client.py: do not edit.
"""Changes the settings of a fleet, such as its topology and its expected size.

A fleet with a consensus store changes them there. In *lease mode*, where Redis alone elects the
leader, they are written to Redis.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from coordq.engine.sync_engine import Engine
from coordq.fleet.supervisor.membership.member_list import set_fleet_policy
from coordq.fleet.supervisor.stored_settings import StoredSettings

if TYPE_CHECKING:
    from coordq.coordination.consensus._sync.fleet_store import FleetStore


def set_expected_size(engine: Engine, store: FleetStore | None, size: int) -> None:
    """Sets how many workers the fleet has; 0: count them."""

    def edit(settings: StoredSettings) -> StoredSettings:
        return replace(settings, expected_size=size)

    is_in_store = store is not None and store.change(edit)
    if not is_in_store:
        engine.run(set_fleet_policy("expect", size))
