# Generated from ../base.py by scripts/generate_sync_client.py: do not edit.
"""What all APIs of the sync client share."""

from __future__ import annotations

from coordq.engine.sync_engine import Engine


class APIBase:
    """One group of methods of the sync client."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._namespace = engine.namespace
        self._shards = engine.shards
