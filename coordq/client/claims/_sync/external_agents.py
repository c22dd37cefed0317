# Generated from ../external_agents.py by scripts/generate_sync_client.py: do not edit.
"""Finds the agents outside workers that are at work, for statistics and explanations."""

from __future__ import annotations

from typing import Final

from coordq import clock
from coordq.engine import agent_keys, keys
from coordq.engine.sync_engine import Engine
from coordq.stored_data import read_each
from coordq.work.external_claim import Claimant, list_external_claims, read_claimant

ACTIVE_MS: Final = 60_000


def external_holders(engine: Engine) -> list[str]:
    """Returns the agent of each claim that is held outside workers."""
    holders: dict[bytes, str] = {}
    for shard in range(engine.shards):
        cursor = None
        while cursor != 0:
            cursor, page = engine.run(list_external_claims(shard, cursor or 0))
            holders |= page
    return list(holders.values())


def active_claimants(engine: Engine) -> set[Claimant]:
    """Returns the agents that have asked for a task in the last minute, or still hold one."""
    since_ms = clock.redis_now_ms() - ACTIVE_MS
    recent: set[Claimant] = set()
    earlier: set[Claimant] = set()
    for shard in range(engine.shards):
        key = agent_keys.external_claimants(keys.root(engine.namespace, shard))
        for found, span in ((recent, (since_ms, "+inf")), (earlier, ("-inf", since_ms))):
            texts = engine.execute(shard, "ZRANGEBYSCORE", key, *span)
            found.update(read_each("claimant", read_claimant, zip(texts)))
    holders = set(external_holders(engine)) if earlier - recent else set()
    return recent | {one for one in earlier if one.name in holders}
