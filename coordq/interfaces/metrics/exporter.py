"""The pages /metrics and /targets of a worker, a supervisor or `coordq metrics`."""

from __future__ import annotations

import asyncio
import logging
import math
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import coordq
from coordq.base import clock, features
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.metrics import LABEL_VALUES_MAX, OTHER, Labels, Metric
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError, RedisUnreachable
from coordq.interfaces.metrics import definitions as defined
from coordq.interfaces.metrics.definitions import Sample
from coordq.work.tasks.queues.stats import read_workers

PING_S: Final = 1.0
READ_S: Final = 8.0
"""The time limit for a scrape's Redis reads. It is below Prometheus's default timeout of 10 s."""
_ADDRESS: Final = re.compile(r"([\w.-]+|\[[0-9a-f:.]+\]):\d{1,5}", re.ASCII)
"""Matches a host and port, such as `worker-1:9100` or `[::1]:9100`."""
_SHARED_BY_MAX: Final = {
    defined.OLDEST_READY,
    defined.QUEUE_PAUSED,
    defined.CHANNEL_BLOCKED,
    defined.CHANNEL_FULL,
    defined.GROUP_OLDEST,
}
"""The gauges for which `LabelLimit` takes the maximum instead of the sum when it merges series.

For example, adding up the ages of several queues' oldest tasks would be meaningless.
"""

_log = logging.getLogger("coordq")


class MetricsExporter:
    """Answers Prometheus scrapes.

    Only the leading supervisor and `coordq metrics` include metrics about the whole fleet.

    Args:
        engine: The process's engine. The exporter opens its own connection to the same Redis.
        role: "worker", "supervisor" or "metrics".
        status: Returns the status of the process, as for `HealthServer`.
    """

    def __init__(
        self, engine: AsyncEngine, role: str, status: Callable[[], dict[str, Any]]
    ) -> None:
        # Use a separate engine that fails fast instead of waiting for Redis or its replicas.
        self._engine = AsyncEngine(engine.address, redis_timeout_s=0, name="coordq:metrics")
        self._engine.limit_only_retries(0)
        self._engine.durability.ignore()
        self._engine.shards = engine.shards
        self._role = role
        self._status = status
        self._limit = LabelLimit()
        self._background = BackgroundTasks()
        self._pings: dict[int, asyncio.Task[bool]] = {}
        self._reading = asyncio.Lock()
        self._fleet: list[Sample] = []
        self._read_at = -math.inf
        self._worked_s = 0.0
        self._errors: dict[str, str] = {}

    async def page(self, _query: dict[str, list[str]]) -> bytes:
        """Renders /metrics. Raises InvalidSetting unless `coordq[metrics]` is installed."""
        samples: list[Sample] = []
        is_up = await self.redis_answers()
        if is_up and (self._role == "metrics" or self._status()["state"] == "leader"):
            try:
                samples += await self._fleet_samples()
            except RedisUnreachable:
                is_up = False
        samples += [*self._own_samples(), (defined.REDIS_UP, (), is_up)]
        # If Redis is down, do not render in the thread pool. All of its threads may be blocked,
        # waiting for a Sentinel or the embedded Redis server.
        return await asyncio.to_thread(_render, samples) if is_up else _render(samples)

    async def redis_answers(self) -> bool:
        """Returns whether every Redis server answers a ping in time.

        If an earlier ping is still pending, this waits for that ping instead of sending another.
        Each new ping could block one more thread on an unresponsive Sentinel.
        """
        is_cluster = self._engine.address.kind == "cluster"
        for shard in range(self._engine.shards if is_cluster else 1):
            ping = self._pings.get(shard)
            if ping is None or ping.done():
                ping = self._pings[shard] = self._background.start(self._ping(shard))
            await asyncio.wait([ping], timeout=PING_S)
            if not (ping.done() and ping.result()):
                return False
        return True

    async def _ping(self, shard: int) -> bool:
        try:
            await self._engine.execute(shard, "PING")
        except CoordqError:
            return False
        return True

    async def targets(self, _query: dict[str, list[str]]) -> list[dict[str, Any]]:
        """Lists the workers' health ports for `http_sd_configs`. Raises RedisUnreachable."""
        try:
            async with asyncio.timeout(READ_S):
                workers = await read_workers(self._engine)
        except TimeoutError:
            raise RedisUnreachable(f"Redis did not answer within {READ_S:g} s.") from None
        return [
            {"targets": [address], "labels": {"instance": worker.name}}
            for worker in workers
            if _ADDRESS.fullmatch(address := worker.typed_info.health or "")
        ]

    def _own_samples(self) -> Iterator[Sample]:
        status = self._status()
        yield defined.BUILD_INFO, (self._role, coordq.__version__), 1
        if self._role == "supervisor":
            yield defined.LEADING, (), status["state"] == "leader"
        elif self._role == "worker":
            yield defined.WORKER_SLOTS, (), status["slots"]
            yield defined.WORKER_BUSY, (), status["running"]
            # Never let this counter decrease, because Prometheus would see that as a reset. The
            # reported `worked_s` can dip when a run ends.
            self._worked_s = max(self._worked_s, status["worked_s"])
            yield defined.WORKER_BUSY_TIME, (), self._worked_s
            yield defined.WORKER_CPU, (), status["cpu_s"]
            yield defined.WORKER_MEMORY, (), status["memory_bytes"]

    async def _fleet_samples(self) -> list[Sample]:
        """Returns the fleet's metric samples. Concurrent scrapes share one read from Redis."""
        asked_at = clock.monotonic()
        deadline = asyncio.get_running_loop().time() + READ_S
        async with self._reading:
            if self._read_at < asked_at:
                self._fleet = self._limit.apply(await self._read_fleet(deadline))
                self._read_at = clock.monotonic()
            return self._fleet

    async def _read_fleet(self, deadline: float) -> list[Sample]:
        """Runs all collectors of `FleetReader`, and returns their samples.

        If a collector fails, for example on corrupt data or an ACL error, the others still run.
        """
        from coordq.interfaces.metrics.fleet_samples import FleetReader

        samples: list[Sample] = []
        for name, read in FleetReader(self._engine).collectors().items():
            error = ""
            try:
                async with asyncio.timeout_at(deadline):
                    samples += [sample async for sample in read()]
            except TimeoutError:
                error = f"the scrape takes more than {READ_S:g} seconds"
            except RedisUnreachable:
                raise
            except CoordqError as raised:
                error = str(raised)
            if error and error != self._errors.get(name):
                _log.warning("the metrics of %s cannot be read: %s", name, error)
            self._errors[name] = error
            samples.append((defined.COLLECTOR_SUCCESS, (name,), not error))
        return samples

    async def close(self) -> None:
        """Closes the exporter's Redis connections."""
        await self._background.close()
        await self._engine.close()


def _render(samples: list[Sample]) -> bytes:
    with features.loading:
        from coordq.interfaces.metrics.collector import render
    return render(samples)


class LabelLimit:
    """Limits label cardinality.

    The busiest queues, channels and judges get their own series, and the rest share an overflow
    series.
    """

    def __init__(self) -> None:
        self._last: dict[tuple[Metric, Labels], float] = {}
        self._shared_totals: dict[tuple[Metric, Labels], float] = {}

    def apply(self, samples: Sequence[Sample]) -> list[Sample]:
        """Limits each label in a scrape's samples to `LABEL_VALUES_MAX` distinct values.

        The busiest values keep their own series. The rest are merged under the label value `OTHER`.
        """
        kept = _busiest(samples)
        own_series: list[Sample] = []
        shared: dict[tuple[Metric, Labels], float] = {}
        for metric, labels, value in samples:
            if not labels or labels[0] in kept[metric.labels[0]]:
                own_series.append((metric, labels, value))
                continue
            key = metric, (OTHER, *labels[1:])
            if metric.kind == "counter":
                # Counters beyond the label limit are merged into one `OTHER` series. Add each
                # counter's increase since the last scrape to a running total. A plain sum of the
                # values would drop when a counter moves to its own series, and Prometheus would
                # take that for a counter reset.
                before = self._last.get((metric, labels), 0)
                grown = value - before if value >= before else value
                self._shared_totals[key] = self._shared_totals.get(key, 0) + grown
            elif metric in _SHARED_BY_MAX:
                shared[key] = max(shared.get(key, 0), value)
            else:
                shared[key] = shared.get(key, 0) + value
        # Drop the remembered values of series that no longer exist. Keep them if the metric has no
        # samples at all, since its collector may just have failed in this scrape.
        read = {metric for metric, _, _ in samples}
        for metric, labels in list(self._last):
            if metric in read:
                del self._last[metric, labels]
        self._last.update(((metric, labels), value) for metric, labels, value in samples)
        return own_series + [(*key, value) for key, value in (shared | self._shared_totals).items()]


def _busiest(samples: Sequence[Sample]) -> dict[str, set[str]]:
    """Chooses the label values, such as queue names, that get their own time series.

    Returns the `LABEL_VALUES_MAX` busiest values for each label name. Only the first label of each
    metric is considered.

    To measure how busy a queue is, for example, all counters for that queue are added up. For a
    consumer group, its lag is added too. Full bus channels always come first, so that an alert can
    name them.
    """
    totals: dict[str, Counter[str]] = {}
    for metric, labels, value in samples:
        if labels:
            amount = int(value) if metric.kind == "counter" or metric is defined.GROUP_LAG else 0
            if metric is defined.CHANNEL_FULL and value:
                amount = sys.maxsize
            by_value = totals.setdefault(metric.labels[0], Counter())
            by_value[labels[0]] += amount
    return {
        label: {value for value, _ in counts.most_common(LABEL_VALUES_MAX)}
        for label, counts in totals.items()
    }
