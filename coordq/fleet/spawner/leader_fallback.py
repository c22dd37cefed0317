"""Runs the leading supervisor's time-based duties in the spawner while there is no leader.

Without this, delayed and scheduled tasks would not wake a group that has scaled to zero.
"""

from __future__ import annotations

from typing import ClassVar, Final

from coordq.fleet.supervisor.leader_service import LeadershipTerm, ShardService
from coordq.fleet.supervisor.services.due_tasks import Promoter, Reclaimer
from coordq.fleet.supervisor.services.scheduler import Scheduler, is_leaderless

CHECK_S: Final = 1.0


class LeaderFallback(ShardService):
    """Does the leading supervisor's essential work while there is no leader.

    This service makes due tasks ready, reclaims expired leases and fires schedules. Many processes
    can safely do that at once, so no election or fencing token is needed.
    """

    name: ClassVar[str] = "leader-fallback"

    def __init__(self) -> None:
        super().__init__()
        self._promoter = Promoter()
        self._scheduler = Scheduler()
        self._reclaimer = Reclaimer()

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Queues due tasks, reclaims expired leases and runs schedules, if there is no leader.

        Returns the seconds until the next check of this shard.
        """
        if not await is_leaderless(term.engine, shard):
            return CHECK_S
        due_in_s = await self._promoter.run_on_shard(term, shard)
        expires_in_s = await self._reclaimer.run_on_shard(term, shard)
        pause_s = await self._scheduler.run_on_shard(term, shard)
        return min(pause_s, expires_in_s) if due_in_s else 0.0
