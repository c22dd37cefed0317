"""Deletes a flow, for `client.flows` and for plans."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from coordq.engine.async_engine import AsyncEngine
from coordq.work.flows import calls
from coordq.work.flows.lookup import get_flow_view


async def delete_flow(engine: AsyncEngine, flow_id: str) -> None:
    """Deletes a flow that has ended. Raises FlowNotFound, Conflict."""
    await get_flow_view(engine, flow_id, steps=False)
    more = True
    while more:
        done = await engine.run(calls.delete(flow_id))
        more = done.more
