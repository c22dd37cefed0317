"""Promotes scheduled tasks when they are due, and reclaims tasks whose lease has expired."""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import suppress
from typing import ClassVar, Final

from coordq.base import clock
from coordq.base.wording import pluralize
from coordq.engine import keys
from coordq.engine.call import SMALL_PAGE
from coordq.engine.codes import LEASE
from coordq.engine.schema import read_time
from coordq.fleet.supervisor.leader_service import LeadershipTerm, ShardService
from coordq.work.process.outbox_relay import flush_outboxes
from coordq.work.process.redis_monitor import check_and_follow_clock
from coordq.work.tasks.calls.heartbeat import reclaim_expired, watch_leases
from coordq.work.tasks.calls.maintenance import promote_due

IDLE_S: Final = 1.0
"""The maximum time between checks, so that newly scheduled tasks are noticed."""
FULL_ROUND_S: Final = 60.0
"""How often a service's Lua script runs even if nothing is due. The script also does cleanup."""
_log = logging.getLogger("coordq.supervisor")


class _DeadlineService(ShardService):
    """A service that acts when the earliest deadline in a sorted set has passed."""

    def __init__(self) -> None:
        super().__init__()
        self._full_round_at: dict[int, float] = {}

    def _is_full_round_due(self, shard: int) -> bool:
        """Returns whether the service's Lua script should run although nothing may be due.

        In other rounds, a cheaper check comes first. It is batched with other services' checks into
        one request (see `engine/tick.py`).
        """
        is_due = clock.monotonic() >= self._full_round_at.get(shard, 0.0)
        if is_due:
            self._full_round_at[shard] = clock.monotonic() + FULL_ROUND_S
        return is_due


class Promoter(_DeadlineService):
    """Moves scheduled tasks to their queues when they are due.

    Workers also do this whenever they claim tasks, but a worker without a free slot does not claim.
    """

    name: ClassVar[str] = "promoter"

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Makes due tasks ready, and delivers this shard's pending writes to other shards.

        Returns the seconds until the next check.
        """
        pause_s = await self._promote(term, shard)
        # Limit the time spent on writes to other shards, so that an outage there cannot block this
        # shard.
        with suppress(TimeoutError):
            async with asyncio.timeout(IDLE_S):
                await flush_outboxes(term.engine, shard)
        return pause_s

    async def _promote(self, term: LeadershipTerm, shard: int) -> float:
        if not self._is_full_round_due(shard) and not await self._is_due_soon(term, shard):
            return IDLE_S
        promoted = await term.run(promote_due(shard, epoch=term.epoch))
        if promoted.count:
            self.counts["forwarded"] += promoted.count
        return IDLE_S if promoted.due_in_ms is None else min(IDLE_S, promoted.due_in_ms / 1000)

    async def _is_due_soon(self, term: LeadershipTerm, shard: int) -> bool:
        key = keys.due(keys.root(term.engine.namespace, shard))
        first, time = await asyncio.gather(
            term.engine.execute(shard, "ZRANGE", key, 0, 0, "WITHSCORES"),
            term.engine.execute(shard, "TIME"),
        )
        return bool(first) and float(first[1]) <= read_time(time) + IDLE_S * 1000


class Reclaimer(_DeadlineService):
    """Reclaims expired leases. Workers also do this, but there may be no worker left."""

    name: ClassVar[str] = "reclaimer"

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Reclaims expired leases on a shard. Returns the seconds until the next check."""
        expires_in_ms = await term.engine.run(watch_leases(shard))
        if term.engine.last_outage.was_slow_within(LEASE.DEFAULT_MS / 1000):
            return IDLE_S
        expires_soon = expires_in_ms is not None and expires_in_ms <= IDLE_S * 1000
        if not self._is_full_round_due(shard) and not expires_soon:
            return IDLE_S
        if term.engine.loss_detector.process_name:
            # Handle any jump of the Redis clock before reclaiming leases. After a forward jump, the
            # leases of healthy workers would look expired.
            await check_and_follow_clock(term.engine, shard)
        # A spawner that stands in for the leader has the epoch 0.
        reclaimed = await term.run(reclaim_expired(shard, epoch=term.epoch or None))
        if reclaimed.count:
            self.counts["recovered"] += reclaimed.count
            _log.warning(
                "took back %s whose lease had expired", pluralize(reclaimed.count, "claim")
            )
        if reclaimed.grace_ms:
            self.counts["held_back"] += 1
        if reclaimed.lease_expires_in_ms is None:
            return IDLE_S
        if reclaimed.count == SMALL_PAGE:
            return 0.0  # The page was full, so more leases may have expired.
        expires_in_s = max(0, reclaimed.lease_expires_in_ms) / 1000
        return min(IDLE_S, expires_in_s + random.uniform(0.005, 0.05))
