"""Publishes the rates, latencies and utilisation of the fleet."""

from __future__ import annotations

import asyncio
from typing import ClassVar, Final

from coordq.base import clock
from coordq.fleet.supervisor.calls import set_leader_report
from coordq.fleet.supervisor.leader_service import LeaderService, LeadershipTerm
from coordq.fleet.supervisor.metrics import COUNTERS, RateMeter
from coordq.work.tasks.queues.stats import read_queues, read_workers

EVERY_S: Final = 5.0
REPORT_TTL_MS: Final = 15_000


class MetricsAggregator(LeaderService):
    """Publishes a metrics report from the queue and worker counters every five seconds."""

    name: ClassVar[str] = "metrics-aggregator"

    def __init__(self) -> None:
        super().__init__()
        self._meter = RateMeter()

    def reset(self, term: LeadershipTerm) -> None:
        """Restarts the rate measurement, to exclude the time when another supervisor led."""
        self._meter = RateMeter()

    async def run_once(self, term: LeadershipTerm) -> float:
        """Reads all counters, and publishes the rates."""
        # Start both reads together, so that their first commands are batched in one request.
        all_queues, all_workers = await asyncio.gather(
            read_queues(term.engine), read_workers(term.engine)
        )
        queues = {
            queue.name: {counter: getattr(queue, counter) for counter in COUNTERS}
            for queue in all_queues
        }
        workers = {worker.name: worker.typed_info for worker in all_workers if worker.info}
        report = self._meter.update(clock.monotonic(), queues, workers)
        await term.run(set_leader_report(term.epoch, "rates", report, REPORT_TTL_MS))
        self.counts["looks"] += 1
        self.counts["workers"] = len(report["workers"])
        return EVERY_S
