"""Reads queues, workers and totals in pages, so that each Redis call does bounded work.

The pages are not a snapshot, so a task that changes state may be counted twice or missed.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from coordq.base.untrusted_data import read_each
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.engine.scan import scan_pairs, scan_set
from coordq.work.tasks.queues import calls
from coordq.work.tasks.queues.calls import NamespaceStats, Queue
from coordq.work.tasks.queues.worker_info import WorkerView, read_worker

PAGE: Final = 100
_Row = tuple[str, list[str], int, str]


async def read_stats(engine: AsyncEngine) -> NamespaceStats:
    """Reads queues, counters and live workers, summed over all shards."""
    queues = await read_queues(engine)
    workers = await read_workers(engine)
    counts = await engine.run_on_shards(calls.count_tasks)
    running, due, dead_letters, ended, held = map(sum, zip(*counts, strict=True))
    return NamespaceStats(tuple(queues), running, due, dead_letters, ended, tuple(workers), held)


async def queue_names(engine: AsyncEngine) -> list[str]:
    """Reads the names of all queues, sorted."""
    names: set[str] = set()
    for shard in range(engine.shards):
        names |= await scan_set(engine, shard, keys.queues(keys.root(engine.namespace, shard)))
    return sorted(names)


async def read_queues(engine: AsyncEngine, names: Iterable[str] | None = None) -> list[Queue]:
    """Reads the named queues, or all queues, sorted by name. Skips missing and damaged queues."""
    wanted = await queue_names(engine) if names is None else sorted(names)
    parts: dict[str, list[Queue]] = {name: [] for name in wanted}
    for part in read_each("queue", calls.read_queue, await _read_rows(engine, wanted)):
        parts[part.name].append(part)
    return [calls.merge_queues(per_shard) for per_shard in parts.values() if per_shard]


async def find_queue(engine: AsyncEngine, name: str) -> Queue | None:
    """Reads one queue; None if it does not exist. Raises UnrecognizedData."""
    parts = [calls.read_queue(*row) for row in await _read_rows(engine, [str(name)])]
    return calls.merge_queues(parts) if parts else None


async def _read_rows(engine: AsyncEngine, names: list[str]) -> list[_Row]:
    """Reads the raw data of these queues, as one row for each queue on each shard that has it.

    Parse a row with `calls.read_queue(*row)`.
    """
    rows: list[_Row] = []
    for shard in range(engine.shards):
        done = 0
        while done < len(names):
            page = await engine.run(calls.get_queues(shard, names[done : done + PAGE]))
            rows += [(name, own, age, task) for name, own, age, task in page if own is not None]
            done += len(page)
    return rows


async def read_workers(engine: AsyncEngine) -> list[WorkerView]:
    """Reads the live workers, sorted by name. Shard 0 has the entries of all workers."""
    root = keys.root(engine.namespace, 0)
    beats = await scan_pairs(engine, 0, "ZSCAN", keys.workers(root))
    now_ms = await engine.now_ms() if beats else 0
    workers: list[WorkerView] = []
    # Pages are small because each worker's info lists all of its queues and tasks.
    for names in chunks(sorted(beats), 20):
        infos = await engine.execute(0, "MGET", *(keys.worker(root, name) for name in names))
        for name, info in zip(names, infos, strict=True):
            if info is not None:
                age_ms = now_ms - int(min(now_ms, max(0, float(beats[name]))))
                workers.append(read_worker(name, age_ms, info))
    return workers
