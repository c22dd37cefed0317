"""The audit in tests/work/shard_audit.py finds errors."""

from __future__ import annotations

from typing import Any

import pytest

from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    "tampering",
    [
        ("HINCRBY", "queue:default", "ready", 1),
        ("HINCRBY", "queue:default", "running", -1),
        ("HINCRBY", "queue:default", "bytes", 5),
        ("DEL", "lease"),
        ("ZADD", "lease", 1, "0000000000000000000000|7"),
        ("DEL", "ready:default:2job"),
        ("DEL", "ready-index:default"),
        ("DEL", "due"),
        ("DEL", "dead"),
        ("SET", "fence", 1),
        ("SADD", "cancels", "0000000000000000000000"),
        ("SET", "unique:0123", "0000000000000000000000"),
        ("SET", "p:0000000000000000000000", "{}"),
    ],
)
def test_the_audit_finds_each_planted_error(
    shard: ShardClient, tampering: tuple[str, str, Any]
) -> None:
    """Without this, an audit without findings proves nothing."""
    shard.audit_at_end = False
    for kind in ("failed", "succeeded"):
        shard.enqueue()
        shard.finish_one(shard.claim_only(), kind)
    shard.enqueue()
    shard.claim_only()
    shard.enqueue()
    shard.enqueue(delay=60)
    shard.audit()

    command, key, *rest = tampering
    shard.execute(command, shard.key(key), *rest)

    with pytest.raises(AssertionError):
        shard.audit()
