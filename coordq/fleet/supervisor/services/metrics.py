"""Publishes the rates, latencies and utilisation of the fleet, and the statistics of services."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, Final

from coordq.base import clock
from coordq.base.json_fields import parse_object
from coordq.engine import keys
from coordq.engine.call import chunks
from coordq.errors import UnrecognizedData
from coordq.fleet.supervisor.calls import set_leader_report
from coordq.fleet.supervisor.leader_service import LeaderService, LeadershipTerm
from coordq.fleet.supervisor.metrics import COUNTERS, RateMeter
from coordq.work.tasks.queues.calls import read_queue

EVERY_S: Final = 5.0
REPORT_TTL_MS: Final = 15_000
PAGE: Final = 200
"""How many workers are read in one call."""

STATS_TTL_MS: Final = 30_000


class MetricsAggregator(LeaderService):
    """Reads the counters every five seconds, by plain commands: no script makes others wait."""

    name: ClassVar[str] = "metrics-aggregator"

    def __init__(self) -> None:
        super().__init__()
        self._meter = RateMeter()

    def reset(self, term: LeadershipTerm) -> None:
        """Start anew: what was counted under another leader is no part of the first interval."""
        self._meter = RateMeter()

    async def run_once(self, term: LeadershipTerm) -> float:
        """Read all counters, and publish the rates."""
        queues: dict[str, dict[str, int]] = {}
        for shard in range(term.shards):
            await _add_queues(term, shard, queues)
        facts = self._meter.update(clock.monotonic(), queues, await _worker_infos(term))
        await term.run(set_leader_report(term.epoch, "rates", facts, REPORT_TTL_MS))
        self.counts["looks"] += 1
        self.counts["workers"] = len(facts["workers"])
        return EVERY_S


async def _add_queues(term: LeadershipTerm, shard: int, queues: dict[str, dict[str, int]]) -> None:
    """Add the counters of a shard's queues; hashes that are not coordq's are left out."""
    root = keys.root(term.engine.namespace, shard)
    for member in await term.engine.execute(shard, "SMEMBERS", keys.queues(root)):
        name = member.decode(errors="replace")
        try:
            flat = await term.engine.execute(shard, "HGETALL", keys.queue(root, name))
            seen = read_queue(name, flat, -1)
        except UnrecognizedData:
            continue
        counters = queues.setdefault(name, dict.fromkeys(COUNTERS, 0))
        for counter in COUNTERS:
            counters[counter] += getattr(seen, counter)


async def _worker_infos(term: LeadershipTerm) -> dict[str, dict[str, Any]]:
    """The info of each worker, from shard 0."""
    root = keys.root(term.engine.namespace, 0)
    names = await term.engine.execute(0, "ZRANGE", keys.workers(root), 0, -1)
    infos: dict[str, dict[str, Any]] = {}
    for some in chunks([name.decode(errors="replace") for name in names], PAGE):
        texts = await term.engine.execute(0, "MGET", *(keys.worker(root, one) for one in some))
        for name, text in zip(some, texts, strict=True):
            if info := parse_object(text or b""):
                infos[name] = info
    return infos


class ServiceStats(LeaderService):
    """Publishes the statistics of all services, its own included."""

    name: ClassVar[str] = "service-stats"

    def __init__(self, services: Sequence[LeaderService]) -> None:
        super().__init__()
        self._services = (*services, self)

    async def run_once(self, term: LeadershipTerm) -> float:
        """Publish them."""
        stats = {service.name: service.stats() for service in self._services}
        await term.run(set_leader_report(term.epoch, "services", stats, STATS_TTL_MS))
        return EVERY_S
