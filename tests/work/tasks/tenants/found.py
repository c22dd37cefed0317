"""Reads one tenant of a shard that has few queues."""

from __future__ import annotations

from typing import Any

from coordq.work.tasks.tenants import calls
from tests.work.shard_client import ShardClient


def find_tenant(shard: ShardClient, name: str) -> Any:
    """The tenant's `TenantView`, or None."""
    tenants = shard.run(calls.list_tenants(0, names=[name]))
    return tenants[0] if tenants else None
