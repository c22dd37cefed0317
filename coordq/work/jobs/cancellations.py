"""Tells a worker whether a job is cancelled, without asking Redis for each message or step."""

from __future__ import annotations

from typing import Final

from coordq.base import clock
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.durability import skip_replica_wait
from coordq.work.jobs.keys import job_cancelled

FRESH_S: Final = 0.5
"""How long a worker relies on the answer that a job is not cancelled."""


class JobCancellations:
    """Reads whether jobs are cancelled. It belongs to one event loop."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._not_cancelled: set[str] = set()
        self._fresh_until = 0.0

    async def is_cancelled(self, job_id: str, shard: int) -> bool:
        """Returns whether a job is cancelled, according to a shard. Raises RedisUnreachable."""
        now = clock.monotonic()
        if now >= self._fresh_until:
            self._not_cancelled = set()
            self._fresh_until = now + FRESH_S
        # Remember only the answer "no". A retry lifts a cancellation, and must take effect at once.
        not_cancelled = self._not_cancelled
        if job_id in not_cancelled:
            return False
        key = job_cancelled(keys.root(self._engine.namespace, shard), job_id)
        with skip_replica_wait():
            is_cancelled = bool(await self._engine.execute(shard, "EXISTS", key))
        if not is_cancelled:
            not_cancelled.add(job_id)
        return is_cancelled
