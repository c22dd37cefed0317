"""Makes scheduled tasks ready when they are due, and takes back claims when their lease expires."""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import suppress
from typing import ClassVar, Final

from coordq.base.wording import pluralize
from coordq.engine.call import SMALL_PAGE
from coordq.fleet.supervisor.leader_service import LeadershipTerm, ShardService
from coordq.work.process.outbox_relay import flush_outboxes
from coordq.work.tasks.calls.heartbeat import reclaim_expired
from coordq.work.tasks.calls.maintenance import promote_due

IDLE_S: Final = 1.0
"""It checks at least so often, for tasks that were scheduled after the last check."""
_log = logging.getLogger("coordq.supervisor")


class Promoter(ShardService):
    """Promotes due tasks. Claims do so as well; this service also does it without a free worker."""

    name: ClassVar[str] = "promoter"

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Makes due tasks ready, passes on the outbox, and sees when the next one is due."""
        promoted = await term.run(promote_due(shard, epoch=term.epoch))
        if promoted.count:
            self.counts["forwarded"] += promoted.count
        with suppress(TimeoutError):  # an unreachable shard must not hold up this one
            async with asyncio.timeout(IDLE_S):
                await flush_outboxes(term.engine, shard)
        return IDLE_S if promoted.due_in_ms is None else min(IDLE_S, promoted.due_in_ms / 1000)


class Reclaimer(ShardService):
    """Takes back expired claims. Workers do so as well; this service also does it without any."""

    name: ClassVar[str] = "reclaimer"

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Takes back what has expired, and sees when the next lease does."""
        reclaimed = await term.run(reclaim_expired(shard, epoch=term.epoch))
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
            return 0.0  # a full page: more may have expired
        expires_in_s = max(0, reclaimed.lease_expires_in_ms) / 1000
        return min(IDLE_S, expires_in_s + random.uniform(0.005, 0.05))
