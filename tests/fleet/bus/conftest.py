"""Fixtures for the bus."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordq.engine.sync_engine import Engine
from tests.fleet.bus.bus_shard import BusShard


@pytest.fixture
def bus(engine: Engine) -> Iterator[BusShard]:
    """The operations of the bus. The shard must be consistent at the end of the test."""
    bus = BusShard(engine)
    yield bus
    bus.audit()
