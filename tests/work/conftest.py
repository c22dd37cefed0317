"""Fixtures for tests of tasks: each has a namespace of its own, which is audited afterwards."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordq.engine.sync_engine import Engine
from tests.work.schedules.schedule_client import ScheduleClient
from tests.work.shard_client import ShardClient


@pytest.fixture
def shard(engine: Engine) -> Iterator[ShardClient]:
    """The operations on shard 0. After the test its indexes must be right."""
    shard = ShardClient(engine)
    yield shard
    if shard.audit_at_end:
        shard.audit()


@pytest.fixture
def schedule_client(shard: ShardClient) -> ScheduleClient:
    """The operations on schedules of that shard."""
    return ScheduleClient(shard)
