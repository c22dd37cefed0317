"""Computes the fleet's rates, utilization, latencies and overhead from cumulative counters.

Each reading adds the counters' increase to sums that decay exponentially, with a time constant of
one minute. A rate is the decayed event count divided by the decayed elapsed time, so it is accurate
from the second reading on.

This module reads no clock and does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any, Final

from coordq.work.tasks.queues.worker_info import AgentCounts, WorkerInfo
from coordq.work.worker import agent_stats

QUEUES_MAX: Final = 100
"""The maximum number of queues in the report. The busiest queues are kept."""
WINDOW_S: Final = 60.0
COUNTERS: Final = ("enqueued", "succeeded", "failed", "cancelled", "retried", "reclaimed")
"""The counters of a queue."""
ENDINGS: Final = ("succeeded", "failed", "cancelled")
PERCENTILES: Final = (50, 95, 99)
_BUCKETS_MAX: Final = 64


@dataclass(slots=True)
class DecayingSum:
    """The recent counter totals and histograms of a queue, worker, agent or the fleet.

    The values decay exponentially, so they reflect about the last minute.
    """

    elapsed_s: float = 0.0
    sums: dict[str, float] = field(default_factory=dict)
    waits: list[float] = field(default_factory=list)
    """A histogram of how long tasks have waited, see `percentile_ms`."""
    runs: list[float] = field(default_factory=list)
    """A histogram of how long tasks have run."""

    def decay(self, elapsed_s: float) -> None:
        """Applies exponential decay for `elapsed_s` seconds."""
        share = math.exp(-elapsed_s / WINDOW_S)
        self.elapsed_s = self.elapsed_s * share + elapsed_s
        self.sums = {name: amount * share for name, amount in self.sums.items()}
        self.waits = [amount * share for amount in self.waits]
        self.runs = [amount * share for amount in self.runs]

    def add(self, growth: CounterDelta) -> None:
        """Adds the counters' increase since the last reading."""
        for name, amount in growth.sums.items():
            self.sums[name] = self.sums.get(name, 0.0) + amount
        self.waits = _sum_lists(self.waits, growth.waits)
        self.runs = _sum_lists(self.runs, growth.runs)

    def rate(self, *names: str) -> float:
        """Returns the events per second, for the given counters together."""
        amount = sum(self.sums.get(name, 0.0) for name in names)
        return round(amount / self.elapsed_s, 2) if self.elapsed_s else 0.0

    def overhead(self) -> float | None:
        """Returns the percentage of occupied slot time that was spent outside handlers."""
        held_ms = self.sums.get("held_ms", 0.0)
        if held_ms < 1:
            return None
        return _percent(held_ms - self.sums.get("worked_ms", 0.0), held_ms)

    def worked(self) -> float | None:
        """Returns the percentage of total slot time that was spent in handlers."""
        whole_ms = self.sums.get("slots_ms", 0.0)
        return _percent(self.sums.get("worked_ms", 0.0), whole_ms) if whole_ms else None


@dataclass(frozen=True, slots=True)
class CounterDelta:
    """The increase of some counters and histograms between two readings."""

    sums: Mapping[str, float]
    waits: Sequence[float] = ()
    runs: Sequence[float] = ()


def _sum_lists(left: Sequence[float], right: Sequence[float]) -> list[float]:
    return [first + second for first, second in zip_longest(left, right, fillvalue=0.0)]


def _percent(part: float, whole: float) -> float:
    return round(min(100.0, max(0.0, 100 * part / whole)), 1)


def percentile_ms(counts: Sequence[float], percent: float) -> float | None:
    """Returns a percentile of a histogram, in milliseconds; None when it is empty.

    Bucket n counts durations below 2**n microseconds. Values are interpolated within a bucket,
    so the result is right within a factor of two.
    """
    total = sum(counts)
    if total <= 0:
        return None
    wanted = total * percent / 100
    passed = 0.0
    for bucket, amount in enumerate(counts):
        if amount and passed + amount >= wanted:
            high_us = 1 << bucket
            low_us = high_us // 2  # The first bucket starts at 0.
            share = (wanted - passed) / amount
            return round((low_us + (high_us - low_us) * share) / 1000, 3)
        passed += amount
    return round((1 << len(counts)) / 1000, 3)


def _percentiles(counts: Sequence[float]) -> dict[str, float | None]:
    return {f"p{percent}": percentile_ms(counts, percent) for percent in PERCENTILES}


class RateMeter:
    """Calculates rates from one reading to the next."""

    def __init__(self) -> None:
        self._fleet = DecayingSum()
        self._queues: dict[str, DecayingSum] = {}
        self._workers: dict[str, DecayingSum] = {}
        self._agents: dict[str, DecayingSum] = {}
        self._last_queues: dict[str, dict[str, int]] = {}
        self._last_workers: dict[str, WorkerInfo] = {}
        self._at_s: float | None = None

    def update(
        self,
        at_s: float,
        queues: Mapping[str, Mapping[str, int]],
        workers: Mapping[str, WorkerInfo],
    ) -> dict[str, Any]:
        """Takes a reading, and returns the metrics as plain JSON.

        Args:
            at_s: The monotonic time of the reading.
            queues: Each queue's counters, by queue name.
            workers: Each worker's heartbeat status, by worker name.
        """
        before_s = self._at_s
        self._at_s = at_s
        is_first = before_s is None
        elapsed_s = 0.0 if before_s is None else max(0.0, at_s - before_s)
        self._fleet.decay(elapsed_s)
        _update_names(self._queues, queues, elapsed_s, unseen_s=elapsed_s)
        _update_names(self._workers, workers, elapsed_s)
        for name, counters in queues.items():
            # Find the previous counters to compare with. In the very first reading there are none,
            # so count no growth. A queue that first appears later was just created, so its counters
            # started at 0.
            before = counters if is_first else self._last_queues.get(name, {})
            grown = {key: max(0, counters.get(key, 0) - before.get(key, 0)) for key in COUNTERS}
            self._queues[name].add(CounterDelta(grown))
            self._fleet.add(CounterDelta({f"queue {key}": grown[key] for key in COUNTERS}))
        for name, info in workers.items():
            growth = _worker_growth(info, self._last_workers.get(name), elapsed_s)
            self._workers[name].add(growth)
            self._fleet.add(growth)
        self._update_agents(workers, elapsed_s)
        self._last_queues = {name: dict(counters) for name, counters in queues.items()}
        self._last_workers = dict(workers)
        return self._metrics()

    def _update_agents(self, workers: Mapping[str, WorkerInfo], elapsed_s: float) -> None:
        """Adds the growth of the workers' counters since the previous reading to each agent's sums.

        A new agent's rates are calculated as if the agent had existed since the previous reading.
        """
        seen = {name for info in workers.values() for name in agent_stats.agent_names(info)}
        _update_names(self._agents, seen, elapsed_s, unseen_s=elapsed_s)
        for worker, info in workers.items():
            for name, growth in _agent_growth(info, self._last_workers.get(worker)).items():
                self._agents[name].add(growth)

    def _metrics(self) -> dict[str, Any]:
        """Returns the metrics report. Counter keys such as `ended_s` are rates per second."""
        fleet = self._fleet
        slots = sum(slots_of(info) for info in self._last_workers.values())
        busy = sum(info.running for info in self._last_workers.values())
        busiest = sorted(self._queues, key=lambda name: -self._queues[name].rate(*COUNTERS))
        return {
            "window_s": WINDOW_S,
            **{f"{name}_s": fleet.rate(f"queue {name}") for name in COUNTERS},
            "ended_s": fleet.rate(*(f"queue {name}" for name in ENDINGS)),
            "busy": busy,
            "slots": slots,
            "busy_percent": _percent(busy, slots) if slots else None,
            "worked_percent": fleet.worked(),
            "overhead_percent": fleet.overhead(),
            "wait_ms": _percentiles(fleet.waits),
            "run_ms": _percentiles(fleet.runs),
            "queues": {name: self._queue_facts(name) for name in sorted(busiest[:QUEUES_MAX])},
            "queues_left_out": len(busiest[QUEUES_MAX:]),
            "workers": {name: self._worker_facts(name) for name in sorted(self._workers)},
            "agents": {name: _agent_facts(self._agents[name]) for name in sorted(self._agents)},
        }

    def _queue_facts(self, name: str) -> dict[str, Any]:
        queue = self._queues[name]
        rates = {f"{counter}_s": queue.rate(counter) for counter in COUNTERS}
        return {**rates, "ended_s": queue.rate(*ENDINGS)}

    def _worker_facts(self, name: str) -> dict[str, Any]:
        worker = self._workers[name]
        info = self._last_workers[name]
        return {
            "ended_s": worker.rate("succeeded", "failed"),
            "busy": info.running,
            "slots": slots_of(info),
            "worked_percent": worker.worked(),
            "overhead_percent": worker.overhead(),
            "wait_p95_ms": percentile_ms(worker.waits, 95),
            "run_p95_ms": percentile_ms(worker.runs, 95),
        }


def _agent_facts(agent: DecayingSum) -> dict[str, Any]:
    succeeded = agent.sums.get("succeeded", 0.0)
    failed = agent.sums.get("failed", 0.0)
    return {
        "ended_s": agent.rate("succeeded", "failed"),
        "success_percent": agent_stats.success_percent(succeeded, failed),
        "mean_ms": agent_stats.mean_ms(agent.sums.get("worked_ms", 0.0), succeeded + failed),
    }


def _update_names(
    kept: dict[str, DecayingSum], seen: Iterable[str], elapsed_s: float, *, unseen_s: float = 0.0
) -> None:
    """Decays the sums in `kept`, removes names that are not in `seen`, and adds new names.

    Args:
        unseen_s: For a new name, how many seconds its sum already covers. Its first rate is
            averaged over this time.
    """
    names = set(seen)
    for name in kept.keys() - names:
        del kept[name]
    for sums in kept.values():
        sums.decay(elapsed_s)
    for name in names - kept.keys():
        kept[name] = DecayingSum(unseen_s)


def slots_of(info: WorkerInfo) -> int:
    """Returns how many tasks a worker can run at once."""
    return info.slots or info.concurrency * max(1, info.processes)


def _worker_growth(now: WorkerInfo, before: WorkerInfo | None, elapsed_s: float) -> CounterDelta:
    """Returns the increase of a worker's counters since the previous reading.

    If the worker was not in the previous reading, the result is empty. The worker may just have
    reconnected, so its totals are not necessarily new work. If a worker restarted under the same
    name, the increase is measured from 0.
    """
    if before is None:
        return CounterDelta({})
    if before.started_ms != now.started_ms:
        before = WorkerInfo()
    sums = {
        "held_ms": max(0, now.held_ms - before.held_ms),
        "slots_ms": slots_of(now) * elapsed_s * 1000,
        **_run_growth(now, before),
    }
    waits = _list_growth(now.waits, before.waits)
    return CounterDelta(sums, waits, _list_growth(now.runs, before.runs))


def _agent_growth(now: WorkerInfo, before: WorkerInfo | None) -> dict[str, CounterDelta]:
    """Like `_worker_growth`, but returns the counters' increase for each agent of a worker."""
    if before is None:
        return {}
    was_restarted = before.started_ms != now.started_ms
    earlier = {} if was_restarted else before.by_agent
    return {
        agent: CounterDelta(_run_growth(counts, earlier.get(agent, AgentCounts())))
        for agent, counts in now.by_agent.items()
    }


def _run_growth(now: WorkerInfo | AgentCounts, before: WorkerInfo | AgentCounts) -> dict[str, int]:
    return {
        "succeeded": max(0, now.succeeded - before.succeeded),
        "failed": max(0, now.failed - before.failed),
        "worked_ms": max(0, now.worked_ms - before.worked_ms),
    }


def _list_growth(now: list[int], before: list[int]) -> list[float]:
    """Returns by how much each bucket of a histogram has grown."""
    new = now[:_BUCKETS_MAX]
    old = before + [0] * (len(new) - len(before))
    return [float(max(0, a - b)) for a, b in zip(new, old, strict=False)]
