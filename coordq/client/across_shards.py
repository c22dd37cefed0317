"""Steps of operations whose tasks are on several shards."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordq.client.operations.operation import Operation, RedisCommand, chunks
from coordq.engine import keys
from coordq.ids import shard_of
from coordq.work import queries
from coordq.work.shards.outbox import flush_outbox, read_shards

HOPS_MAX: Final = 4


def by_shard(ids: Sequence[str]) -> list[list[str]]:
    """Groups ids by shard, at most 500 in a group, as the Lua scripts take them."""
    groups: dict[int, list[str]] = {}
    for task_id in ids:
        groups.setdefault(shard_of(queries.check_task_id(task_id)), []).append(task_id)
    return [list(chunk) for group in groups.values() for chunk in chunks(group)]


def flush_outboxes(namespace: str, shards: int, first: int) -> Operation[None]:
    """Flushes the outboxes of a shard, then those of the shards that got entries, and so on."""
    sources = {first}
    for _ in range(HOPS_MAX):
        targets: set[int] = set()
        for source in sources:
            key = keys.outboxes(keys.root(namespace, source))
            for target in read_shards((yield RedisCommand(source, ("SMEMBERS", key))), shards):
                yield from flush_outbox(source, target)
                targets.add(target)
        sources = targets
