"""Sends what a child process has recorded to its parent, which serves /metrics."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection

from coordq.base import metrics
from coordq.work.worker.ipc import Message
from coordq.work.worker.recycling import rss_mb


class ChildMetrics:
    """The metrics of one child. send: sends the parent a message."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        metrics.records_runs = True
        self._send = send
        self._sent: dict[tuple[str, metrics.Labels], list[float]] = {}
        self._cpu_s = 0.0

    def announce(self, tasks: Collection[str]) -> None:
        """Start the counts of these tasks at 0, or Prometheus would miss their first failures."""
        if len(tasks) <= metrics.LABEL_VALUES_MAX:  # else the series go to those that do run
            ends = ("succeeded", "retry", "failed")
            zeros = [(metrics.TASK_RUNS.name, (task, end), [0]) for task in tasks for end in ends]
            self._send({"event": "metrics", "changes": zeros, "cpu_s": 0, "memory_mb": rss_mb()})

    def report(self) -> None:
        """Send what has changed, with the use of CPU and memory. Call it at each tick."""
        metrics.record_pending_runs()
        before_s, self._cpu_s = self._cpu_s, sum(os.times()[:4])  # with processes that it has run
        usage = {"cpu_s": self._cpu_s - before_s, "memory_mb": rss_mb()}
        self._send({"event": "metrics", "changes": metrics.changes(self._sent), **usage})
