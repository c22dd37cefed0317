"""Sends what a child process has recorded to its parent, which serves /metrics."""

from __future__ import annotations

import os
from collections.abc import Callable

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

    def report(self) -> None:
        """Send what has changed, with the use of CPU and memory. Call it at each tick."""
        before_s, self._cpu_s = self._cpu_s, sum(os.times()[:4])  # with processes that it has run
        usage = {"cpu_s": self._cpu_s - before_s, "memory_mb": rss_mb()}
        self._send({"event": "metrics", "changes": metrics.changes(self._sent), **usage})
