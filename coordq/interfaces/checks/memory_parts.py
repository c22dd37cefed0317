"""Estimates what takes the memory of a Redis server, for the checks and the metrics."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE, Call
from coordq.engine.codes import STATE
from coordq.engine.schema import read_info
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls.queries import list_channels
from coordq.interfaces.checks.finding import MemoryPart
from coordq.work.tasks.queues.stats import read_queues

NEARLY_FULL: Final = 0.8
"""The fraction of `maxmemory` above which a breakdown of memory usage is reported."""
SAMPLE_PAGES: Final = 20
"""How many pages of 100 keys are measured. The result is extrapolated to all keys."""
CHANNELS_MAX: Final = 1000
PARTS_MAX: Final = 4
KEY_OVERHEAD_BYTES: Final = 50
"""Bytes to add to each key's MEMORY USAGE result.

That command does not count the key's expiry record or queue entry, or its hash table space.
"""
_KINDS_BY_STATE: Final = {
    STATE.READY: "backlog",
    STATE.SCHEDULED: "backlog",
    STATE.WAITING: "waiting tasks",
    STATE.SUSPENDED: "waiting tasks",
    STATE.RUNNING: "running tasks",
    STATE.SUCCEEDED: "results",
    STATE.CANCELLED: "results",
    STATE.FAILED: "dead letters",
}
_KINDS_BY_PREFIX: Final = {"flow": "flows", "memory": "agent memory", "task-history": "history"}
Sizes = Counter[tuple[str, str]]
"""Maps the kind and name of a `MemoryPart` to its size in bytes."""


async def read_memory_parts(
    engine: AsyncEngine, shards: Sequence[int], used_bytes: int
) -> list[MemoryPart]:
    """Returns the largest uses of memory on the server that holds `shards`, largest first."""
    sizes: Sizes = Counter()
    for shard in shards:
        sizes += await _sample_keys(engine, shard, max(1, SAMPLE_PAGES // len(shards)))
        sizes += await _read_channels(engine, shard)
        dead_letters = bus_keys.dead_letters(keys.root(engine.namespace, shard))
        usage = await engine.execute_if_allowed(shard, "MEMORY", "USAGE", dead_letters)
        sizes["failed messages", ""] += int(usage or 0)
    # Use the queue's own byte counter if it exceeds the size estimated by sampling keys. Sampling
    # can miss a few large tasks, and a Redis ACL may forbid sampling altogether.
    for queue in await read_queues(engine):
        counted = queue.bytes * len(shards) // engine.shards
        sizes["backlog", queue.name] = max(sizes["backlog", queue.name], counted)
    sizes["Lua scripts", ""] = await _measure_scripts(engine, shards[0])
    sizes["other", ""] = used_bytes - sizes.total()
    largest = sizes.most_common(PARTS_MAX)
    return [MemoryPart(*subject, size) for subject, size in largest if size > used_bytes / 50]


async def _sample_keys(engine: AsyncEngine, shard: int, pages: int) -> Sizes:
    sizes: Sizes = Counter()
    position = "0"
    sampled_keys = 0
    for _ in range(pages):
        call = Call("tasks/sample_memory", shard, (position,), list)
        position, key_count, rows = await engine.run(call)
        sampled_keys += key_count
        for prefix, state, queue, size in rows:
            if kind := _KINDS_BY_STATE.get(state) or _KINDS_BY_PREFIX.get(prefix):
                sizes[kind, queue] += size + KEY_OVERHEAD_BYTES
        if position == "0":
            return sizes
    info = read_info(await engine.execute_if_allowed(shard, "INFO", "keyspace"))
    database = engine.address.options.get("db", 0)
    match = re.match(r"keys=(\d+)", info.get(f"db{database}", ""))
    all_keys = int(match[1]) if match else 0
    scale = max(1, all_keys / max(1, sampled_keys))
    return Counter({subject: round(size * scale) for subject, size in sizes.items()})


async def _read_channels(engine: AsyncEngine, shard: int) -> Sizes:
    """Returns the size of each channel, from the channel's own byte counter.

    Channels use a few large keys, which a random sample of keys would probably miss.
    """
    sizes: Sizes = Counter()
    for offset in range(0, CHANNELS_MAX, SMALL_PAGE):
        channels = await engine.run(list_channels(shard, offset=offset, limit=SMALL_PAGE))
        for channel in channels:
            sizes["messages", channel.name] = channel.bytes
        if len(channels) < SMALL_PAGE:
            break
    return sizes


async def _measure_scripts(engine: AsyncEngine, shard: int) -> int:
    """Returns the bytes that Lua scripts use in Redis.

    The Lua interpreter's memory is added on servers that count it in `used_memory`.
    """
    info = read_info(await engine.execute_if_allowed(shard, "INFO"))
    version = tuple(map(int, re.findall(r"\d+", info.get("redis_version", ""))))
    size = int(info.get("used_memory_scripts", 0))
    if version >= (7, 4) and "jemalloc" in info.get("mem_allocator", ""):
        size += int(info.get("used_memory_lua", 0))
    return size
