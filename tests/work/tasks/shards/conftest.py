"""A namespace of four shards."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coordq
from tests.work.tasks.shards.sharded_namespace import SHARDS, ShardedNamespace


@pytest.fixture
def shards(
    redis_url: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> Iterator[ShardedNamespace]:
    """Afterwards the audit finds nothing, and no message has failed."""
    with coordq.connect(f"{redis_url}?shards={SHARDS}", namespace=namespace) as client:
        shards = ShardedNamespace(client)
        yield shards
        shards.audit()
    assert [one.message for one in caplog.get_records("call") if one.levelname == "ERROR"] == []
