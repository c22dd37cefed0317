"""Counts the replicas that still follow each Redis primary, to rule out a split brain.

A second primary can only be a promoted replica. While all replicas still follow this primary,
unreachable workers therefore cannot be using another primary.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from coordq.engine import keys, schema
from coordq.engine.redis_errors import ignore_refused_command
from coordq.errors import ReadOnly, RedisFull, RedisUnreachable

if TYPE_CHECKING:
    from coordq.engine.async_engine import AsyncEngine

LAG_MAX_S: Final = 3
"""The replication lag above which a Redis replica counts as lost.

A healthy replica acknowledges every second. Its connection status is no help, because Redis lists a
partitioned replica as connected for a minute.
"""
WAIT_MS: Final = 250
"""How long replicas may take to acknowledge a write, on a server that denies INFO."""
ALL_REPLICAS: Final = 1000
"""The number of replicas that Redis's WAIT command is asked to wait for.

It is higher than any real number, so that WAIT does not return before every replica is counted.
"""
WRITE_TTL_MS: Final = 1000
NODE_TIMEOUT_S: Final = 1.0

_ONLINE_REPLICA: Final = re.compile(r"state=online,.*\blag=(\d+)")
"""Captures a replica's lag from an INFO line such as `...,state=online,offset=42,lag=1`."""


async def count_replicas(engine: AsyncEngine) -> tuple[int, ...]:
    """Returns the number of live replicas for each Cluster shard, or for the single server."""
    first = await _count_on_shard(engine, 0)
    if engine.address.kind != "cluster":
        return (first,)
    others = [_count_unless_silent(engine, shard) for shard in range(1, engine.shards)]
    return (first, *await asyncio.gather(*others))


async def _count_unless_silent(engine: AsyncEngine, shard: int) -> int:
    """Counts a shard's replicas with a timeout, so a down node cannot stall failure detection."""
    try:
        async with asyncio.timeout(NODE_TIMEOUT_S):
            return await _count_on_shard(engine, shard)
    except TimeoutError, RedisUnreachable:
        return 0


async def _count_on_shard(engine: AsyncEngine, shard: int) -> int:
    if engine.address.kind == "fake":
        return 0
    info = schema.read_info(await engine.execute_if_allowed(shard, "INFO", "replication"))
    if info.get("connected_slaves") == "0":
        return 0
    # INFO lists no replicas, perhaps because a managed Redis service restricts it. Count them with
    # a test write instead.
    if "slave0" not in info:
        return await _count_by_writing(engine, shard)
    replicas = [_ONLINE_REPLICA.search(value) for value in info.values()]
    lags_s = [int(replica[1]) for replica in replicas if replica]
    return sum(lag_s <= LAG_MAX_S for lag_s in lags_s)


async def _count_by_writing(engine: AsyncEngine, shard: int) -> int:
    """Counts the replicas that acknowledge a write. Returns 0 if the server denies WAIT."""
    key = keys.waited(keys.root(engine.namespace, shard))
    # WAIT only covers writes made on the same connection, so use one connection for both commands.
    async with await engine.dedicated(shard) as connection:
        with ignore_refused_command(), suppress(ReadOnly, RedisFull):
            await connection.execute("SET", key, "1", "PX", WRITE_TTL_MS)
            return int(await connection.execute("WAIT", ALL_REPLICAS, WAIT_MS))
    return 0
