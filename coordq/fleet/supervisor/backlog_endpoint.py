"""Serves the size of the backlog for autoscalers: GET /backlog.

    {"load": 45, "ready": 42, "scheduled": 7, "running": 3, "backlog": 49, "oldest_ready_s": 1.25,
     "queues": {"mail": {...the same...}}}

`load` is the number to scale by: tasks that could run now, and those that are running. Without the
latter, workers would be taken away from long tasks; with scheduled tasks or those of paused queues,
workers would wait for nothing. `?queue=mail,news` adds up these queues only; a queue that was never
used counts nothing. Every supervisor answers, whether it leads or not.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordq.engine.async_engine import AsyncEngine
from coordq.work.tasks.queues.calls import Queue
from coordq.work.tasks.queues.stats import read_queues


class BacklogEndpoint:
    """Reads the queues of a namespace for each request."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine

    async def page(self, query: dict[str, list[str]]) -> dict[str, Any]:
        """Returns the answer to a request. Raises RedisUnreachable."""
        wanted = {name for text in query.get("queue", []) for name in text.split(",") if name}
        queues = await read_queues(self._engine, wanted or None)
        return {**measure(queues), "queues": {queue.name: measure([queue]) for queue in queues}}


def measure(queues: Sequence[Queue]) -> dict[str, Any]:
    """Returns the figures of some queues together."""
    ages = [queue.oldest_ready_ms for queue in queues if not queue.paused]
    startable = sum(queue.ready for queue in queues if not queue.paused)
    running = sum(queue.running for queue in queues)
    return {
        "load": startable + running,
        "ready": sum(queue.ready for queue in queues),
        "scheduled": sum(queue.scheduled for queue in queues),
        "running": running,
        "backlog": sum(queue.backlog for queue in queues),
        "oldest_ready_s": max((age or 0 for age in ages), default=0) / 1000,
    }
