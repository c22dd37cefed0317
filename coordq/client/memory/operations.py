"""Operations on the memory that take several calls."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TypeVar

from coordq.client.operations.operation import PAGE, Operation, RedisCommand
from coordq.engine import keys
from coordq.engine.call import Call
from coordq.engine.memory import memory_keys
from coordq.engine.replication import replicated
from coordq.errors import InvalidOption, NotReplicated, ReadOnly, RedisAccessDenied, RedisFull
from coordq.state.memory import calls
from coordq.stored_data import read_each, read_int

T = TypeVar("T")


def forget(entry_id: str, call: Call[T], *, needs_replica: bool = False) -> Operation[T]:
    """Runs a call that forgets; where Redis has a replica, waits for it. Raises NotReplicated.

    needs_replica: behind Sentinel, where a master without one may have been replaced by it.
    """
    result: T
    try:
        result, confirmed = yield replicated(call, lambda *both: both)
    except NotReplicated:
        result, confirmed = (yield call), not needs_replica
    except (InvalidOption, RedisFull, RedisAccessDenied):  # it cannot wait
        result, confirmed = (yield call), True
    if not confirmed:
        raise NotReplicated(
            f"The memory entry {entry_id} is forgotten, but no replica has confirmed that, so a "
            "failover may bring it back. Check the replicas, and forget it again.",
            ids=[entry_id],
        )
    return result


def has_tag(fleet: str, entry_id: str, tag: str) -> Operation[bool]:
    """Whether an entry of any tier has a tag. It does not need the cold store."""
    key = memory_keys.memory_known(keys.root(fleet, calls.SHARD))
    state = yield RedisCommand(calls.SHARD, ("HGET", key, entry_id))
    return tag.encode() in (state or b"").rpartition(b" ")[2].split(b",")


def count_by(fleet: str, namespace: str | None) -> Operation[dict[str, dict[str, int]]]:
    """Counts the entries of one or all namespaces by `namespace`, `scope`, `type` and `tier`.

    fleet: the namespace of the client.
    """
    with suppress(ReadOnly):
        while (yield calls.expire()):
            pass
    key = memory_keys.memory_counts(keys.root(fleet, calls.SHARD))
    stored: dict[bytes, bytes] = {}
    cursor = None
    while cursor != 0:
        reply = yield RedisCommand(calls.SHARD, ("HSCAN", key, cursor or 0, "COUNT", PAGE))
        cursor = int(reply[0])
        stored.update(zip(reply[1][::2], reply[1][1::2], strict=True))
    totals = {name: Counter[str]() for name in ("namespace", "scope", "type", "tier")}

    def read(group: bytes, count: bytes) -> tuple[dict[str, str], int]:
        return dict(zip(totals, group.decode().split(" "), strict=True)), read_int(count, 0)

    for group, count in read_each("memory counter", read, stored.items()):
        if namespace in (None, group["namespace"]):
            for name, value in group.items():
                totals[name][value] += count
    return {name: dict(sorted(counter.items())) for name, counter in totals.items()}
