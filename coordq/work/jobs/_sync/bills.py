# Generated from ../bills.py by scripts/generate: do not edit.
"""Reads the bills of jobs and tenants. See lua/jobs/lib/bills.lua."""

from __future__ import annotations

import math
from collections.abc import Sequence

from coordq.engine import keys
from coordq.engine._sync.scan import scan_pairs
from coordq.engine.call import chunks
from coordq.engine.sync_engine import Engine
from coordq.work.jobs import calls
from coordq.work.jobs import keys as job_keys
from coordq.work.jobs.cost import HOUR_MS, Bill, CostField, CostGroup, add_up


def cost_of_job(engine: Engine, job_id: str, by: Sequence[CostField]) -> Bill:
    """Adds up the parts of a job's bill on all shards."""
    reads = [calls.get_bills(shard, [job_id]) for shard in range(engine.shards)]
    return add_up([part for page in engine.run_many(reads) for part in page.parts], by)


def cost_of_period(
    engine: Engine, tenant: str | None, since_ms: int, until_ms: float, by: Sequence[CostField]
) -> Bill:
    """Adds up the hours that begin in a period, for one tenant or for all."""
    parts: list[CostGroup] = []
    counted_since_ms = since_ms
    for shard in range(engine.shards):
        wanted = []
        for name in _list_bills(engine, shard, "tenants"):
            owner, _, hour = name.rpartition("@")
            if tenant in {None, owner} and since_ms <= int(hour) * HOUR_MS < until_ms:
                wanted.append(name)
        reads = [calls.get_bills(shard, page) for page in chunks(wanted, calls.BILLS_PAGE)]
        for page in engine.run_many(reads or [calls.get_bills(shard, [])]):
            parts += page.parts
            counted_since_ms = max(counted_since_ms, page.complete_since_ms)
    return add_up(parts, by, math.ceil(counted_since_ms / HOUR_MS) * HOUR_MS)


def _list_bills(engine: Engine, shard: int, kind: str) -> list[str]:
    key = job_keys.bills(keys.root(engine.namespace, shard), kind)
    return list(scan_pairs(engine, shard, "ZSCAN", key))
