"""Counts what queues have done while part of the fleet was cut off: before, and after."""

from __future__ import annotations

from typing import Any, Final

from coordq.engine import keys
from coordq.fleet.membership.partition import CounterSnapshot
from coordq.runtime.supervisor.term import LeadershipTerm
from coordq.work.events import read_entry
from coordq.work.queue import get_namespace_stats

PAGE: Final = 1000


async def read_counters(term: LeadershipTerm) -> CounterSnapshot:
    """The counters of all queues, added up."""
    queues = [
        queue
        for shard in range(term.shards)
        for queue in (await term.run(get_namespace_stats(shard, skip_unreadable=True))).queues
    ]
    return CounterSnapshot(
        enqueued=sum(queue.enqueued for queue in queues),
        succeeded=sum(queue.succeeded for queue in queues),
        reclaimed=sum(queue.reclaimed for queue in queues),
    )


async def stale_outcomes_since(term: LeadershipTerm, since_ms: int) -> int:
    """How many outcomes were refused for an old fence, as far back as events are kept."""
    amount = 0
    for shard in range(term.shards):
        key = keys.events(keys.root(term.engine.namespace, shard))
        after = str(since_ms)
        while True:
            page: list[Any] = await term.engine.execute(
                shard, "XRANGE", key, after, "+", "COUNT", PAGE
            )
            refused = (entry for entry in page if entry[1][1].startswith(b"stale-outcome "))
            amount += sum(len(list(read_entry(shard, entry))) for entry in refused)
            if len(page) < PAGE:
                break
            after = "(" + page[-1][0].decode()
    return amount
