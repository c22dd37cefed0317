"""Fixtures for tests of the fleet: an engine and direct calls in a namespace of their own."""

from __future__ import annotations

import pytest

from coordq.engine.sync_engine import Engine
from tests.work.shard_client import ShardClient


@pytest.fixture
def shard(engine: Engine) -> ShardClient:
    """All operations, called directly."""
    return ShardClient(engine)
