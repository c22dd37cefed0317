# Generated from ../deletion.py by scripts/generate_sync_client.py: do not edit.
"""Deletes a flow, for `client.flows` and for plans."""

from __future__ import annotations

from coordq.engine.sync_engine import Engine
from coordq.work.flows import calls
from coordq.work.flows._sync.lookup import get_flow_view


def delete_flow(engine: Engine, flow_id: str) -> None:
    """Deletes a flow that has ended. Raises FlowNotFound, Conflict."""
    get_flow_view(engine, flow_id, steps=False)
    more = True
    while more:
        done = engine.run(calls.delete(flow_id))
        more = done.more
