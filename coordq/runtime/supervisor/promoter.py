"""Makes scheduled and delayed tasks ready at the moment when they are due."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import ClassVar, Final

from coordq.runtime.outbox_relay import flush_outboxes
from coordq.runtime.supervisor.leader_service import ShardService
from coordq.runtime.supervisor.term import LeadershipTerm
from coordq.work.promote import promote_due

IDLE_S: Final = 1.0
"""It checks at least so often, for tasks that were scheduled after the last check."""


class Promoter(ShardService):
    """Promotes due tasks. Claims do so as well; this service also does it without a free worker."""

    name: ClassVar[str] = "promoter"

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Make due tasks ready, pass on the outbox, and see when the next one is due."""
        done = await term.run(promote_due(shard, epoch=term.epoch))
        if done.count:
            self.counts["forwarded"] += done.count
        with suppress(TimeoutError):  # an unreachable shard must not hold up this one
            async with asyncio.timeout(IDLE_S):
                await flush_outboxes(term.engine, shard)
        return IDLE_S if done.due_in_ms is None else min(IDLE_S, done.due_in_ms / 1000)
