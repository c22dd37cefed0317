"""Sends a child process's metrics to its parent, which serves /metrics."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection

from coordq.base import metrics
from coordq.work.worker.ipc import MetricsEvent
from coordq.work.worker.recycling import rss_mb


class ChildMetrics:
    """The metrics of one child.

    Args:
        send: Sends a message to the parent.
    """

    def __init__(self, send: Callable[[MetricsEvent], None]) -> None:
        metrics.records_runs = True
        self._send = send
        self._sent: dict[tuple[str, metrics.Labels], list[float]] = {}
        self._cpu_s = 0.0

    def announce(self, tasks: Collection[str]) -> None:
        """Initializes the tasks' counters to 0, so that Prometheus sees their first increase."""
        # A metric label may have only LABEL_VALUES_MAX distinct values. With more task names than
        # that, do not initialize any counters, or tasks that never run would use up the limit.
        if len(tasks) <= metrics.LABEL_VALUES_MAX:
            outcomes = ("succeeded", "retry", "failed")
            zeros: list[metrics.Change] = [
                (metrics.TASK_RUNS.name, (task, outcome), [0])
                for task in tasks
                for outcome in outcomes
            ]
            zeros += [(metrics.TASK_SPENT.name, (task,), [0]) for task in tasks]
            self._send({"event": "metrics", "changes": zeros, "cpu_s": 0, "memory_mb": rss_mb()})

    def report(self) -> None:
        """Sends the changed metrics and the CPU and memory usage. Called periodically."""
        metrics.record_pending_runs()
        before_s = self._cpu_s
        times = os.times()
        self._cpu_s = times.user + times.system + times.children_user + times.children_system
        cpu_s = self._cpu_s - before_s
        changes = metrics.changes(self._sent)
        self._send({"event": "metrics", "changes": changes, "cpu_s": cpu_s, "memory_mb": rss_mb()})
