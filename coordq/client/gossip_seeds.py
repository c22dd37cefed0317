"""Finds gossip members through Redis: workers and supervisors have their address in their info."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import Final

from coordq.client.operations.operation import Operation, RedisCommand, chunks
from coordq.client.operations.run_operation import run_operation
from coordq.engine import keys
from coordq.engine.gossip.addresses import parse_seeds
from coordq.engine.redis_url import RedisURL
from coordq.engine.sync_engine import open_engine
from coordq.json_fields import read_json
from coordq.stored_data import READ_ERRORS

REDIS_TIMEOUT_S: Final = 2.0


def find_seeds(namespace: str, *, limit: int = 1000) -> Operation[dict[str, str]]:
    """Gossip addresses by name, of the `limit` supervisors and workers that Redis heard last."""
    root, found = keys.root(namespace, 0), {}
    for index, key_of in ((keys.supervisors, keys.supervisor), (keys.workers, keys.worker)):
        listed = yield RedisCommand(0, ("ZREVRANGE", index(root), 0, limit - 1))
        for names in chunks([name.decode(errors="replace") for name in listed], 100):
            infos = yield RedisCommand(0, ("MGET", *(key_of(root, name) for name in names)))
            for name, info in zip(names, infos, strict=True):
                with suppress(*READ_ERRORS):
                    (found[name],) = parse_seeds(read_json(info or b"{}")["gossip"])
    return found


def read_seeds(redis: RedisURL) -> list[str]:
    """The addresses, through a connection of its own, for any thread. Raises as `connect` does."""
    url, namespace = redis.with_shards, redis.namespace
    with closing(open_engine(url, namespace=namespace, redis_timeout_s=REDIS_TIMEOUT_S)) as engine:
        return list(run_operation(engine, find_seeds(namespace)).values())
