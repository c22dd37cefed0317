"""Finds the tasks that wait for other tasks, so that a purge can say what else it cancels."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Sequence

from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE
from coordq.engine.codes import STATE
from coordq.work.tasks.audit.calls import children_in, leading_ids
from coordq.work.tasks.calls.queries import by_shard


async def find_dependents(engine: AsyncEngine, ids: Sequence[str]) -> list[str]:
    """Returns the waiting tasks that depend on these tasks, directly or through each other."""
    starts = set(ids)
    seen = set(ids)
    found: list[str] = []
    level = list(ids)
    while level:
        children: set[str] = set()
        for page in by_shard(level, SMALL_PAGE):
            shard = shard_of(page[0])
            root = keys.root(engine.namespace, shard)
            records = await engine.execute(shard, "MGET", *(keys.task(root, one) for one in page))
            edge_lists = []
            for task_id, record in zip(page, records, strict=True):
                if not record:
                    continue
                if task_id not in starts:
                    if not record.startswith(STATE.WAITING.encode()):
                        continue
                    found.append(task_id)
                children.update(children_in(record))
                edge_lists.append(keys.children(root, task_id))
            children |= await _read_edge_lists(engine, shard, edge_lists)
        level = sorted(children - seen)
        seen |= children
    return found


async def _read_edge_lists(engine: AsyncEngine, shard: int, names: list[str]) -> set[str]:
    """Returns the IDs in these lists. Most tasks have no such list, which one call can tell."""
    ids: set[str] = set()
    if names and await engine.execute(shard, "EXISTS", *names):
        for name in names:
            start = 0
            while edges := await engine.execute(shard, "LRANGE", name, start, start + 999):
                ids.update(leading_ids(edges))
                start += len(edges)
    return ids
