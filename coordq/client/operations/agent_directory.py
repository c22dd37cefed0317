"""Keeps a process's copy of the agent registry up to date."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from coordq.clock import monotonic
from coordq.engine.async_engine import AsyncEngine
from coordq.fleet import own_changes
from coordq.fleet.agents import registry
from coordq.fleet.agents.directory import Directory


async def update_directory(
    engine: AsyncEngine, directory: Directory, *, afresh: bool = False
) -> None:
    """Updates the local copy of the registry.

    afresh: also the heartbeats, however recent they are.
    """
    began_s = monotonic()
    is_changed = own_changes.AGENTS.changed_since(directory.read_s)
    live = afresh or is_changed or directory.is_stale(began_s)
    news = await engine.run(registry.get_agents(directory.revision, live=live))
    directory.apply(news, began_s)
