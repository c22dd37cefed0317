# Generated from ../dependents.py by scripts/generate: do not edit.
"""Finds the tasks that wait for other tasks, so that a purge can say what else it cancels."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.call import PAGE, SMALL_PAGE
from coordq.engine.codes import STATE
from coordq.engine.sync_engine import Engine
from coordq.work.tasks.audit.calls import children_in, leading_ids
from coordq.work.tasks.calls.queries import by_shard

_WAITING: Final = STATE.WAITING.encode()


def find_dependents(engine: Engine, ids: Sequence[str]) -> list[str]:
    """Returns the waiting tasks that depend on these tasks, directly or through each other."""
    seen = set(ids)
    found: list[str] = []
    level = _read_records(engine, ids)
    while level:
        children = _children_of(engine, level) - seen
        seen |= children
        records = _read_records(engine, sorted(children))
        level = {one: record for one, record in records.items() if record.startswith(_WAITING)}
        found += level
    return found


def _read_records(engine: Engine, ids: Sequence[str]) -> dict[str, bytes]:
    """Returns the records that exist, by task ID."""
    records: dict[str, bytes | None] = {}
    for page in by_shard(ids, SMALL_PAGE):
        shard = shard_of(page[0])
        root = keys.root(engine.namespace, shard)
        stored = engine.execute(shard, "MGET", *(keys.task(root, one) for one in page))
        records.update(zip(page, stored, strict=True))
    return {task_id: record for task_id, record in records.items() if record}


def _children_of(engine: Engine, records: Mapping[str, bytes]) -> set[str]:
    """Returns the tasks that these records and their lists of edges name."""
    ids = {child for record in records.values() for child in children_in(record)}
    for page in by_shard(list(records), SMALL_PAGE):
        shard = shard_of(page[0])
        names = [keys.children(keys.root(engine.namespace, shard), one) for one in page]
        # Most tasks have no such list, which one call can tell.
        if not engine.execute(shard, "EXISTS", *names):
            continue
        for name in names:
            ids.update(_read_edge_list(engine, shard, name))
    return ids


def _read_edge_list(engine: Engine, shard: int, name: str) -> list[str]:
    edges: list[bytes] = []
    while page := engine.execute(shard, "LRANGE", name, len(edges), len(edges) + PAGE - 1):
        edges += page
    return list(leading_ids(edges))
