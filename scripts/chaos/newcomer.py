"""Reclaims expired leases, as a worker does that has started just after an outage.

The processes that have seen the outage hold back by themselves. Only Redis can stop this one.
"""

from __future__ import annotations

import sys

from coordq.engine.sync_engine import open_engine
from coordq.work.tasks.calls.heartbeat import reclaim_expired


def reclaim(url: str, namespace: str) -> int:
    """Returns how many claims it has taken from their workers."""
    with open_engine(url, namespace=namespace, name="newcomer") as engine:
        return sum(engine.run(reclaim_expired(shard)).count for shard in range(engine.shards))


if __name__ == "__main__":
    sys.stdout.write(f"{reclaim(sys.argv[1], sys.argv[2])}\n")
