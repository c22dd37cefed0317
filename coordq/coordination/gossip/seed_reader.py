"""Reads the seeds of `seeds.py` from a thread that has no connection to Redis."""

from __future__ import annotations

from contextlib import closing
from typing import Final

from coordq.coordination.gossip._sync.seeds import find_seeds
from coordq.engine.redis_url import RedisURL
from coordq.engine.sync_engine import open_engine

REDIS_TIMEOUT_S: Final = 2.0


def read_seeds(redis: RedisURL) -> list[str]:
    """The addresses, through a connection of its own, for any thread. Raises as `connect` does."""
    url, namespace = redis.with_shards, redis.namespace
    with closing(open_engine(url, namespace=namespace, redis_timeout_s=REDIS_TIMEOUT_S)) as engine:
        return list(find_seeds(engine).values())
