"""Compares the claims of a worker's children with those that Redis has for the worker.

Heartbeats name no claims, so they cannot find these two differences:

- A *lost* claim is known only to a child. Another worker has taken the task over, or Redis has lost
  the claim. The child has to stop the run.
- An *unknown* claim is known only to Redis, because the reply that granted it never arrived. It
  would live as long as the worker, so it has to be released.
"""

from __future__ import annotations

import logging
import math

from coordq.base import clock
from coordq.base.wording import pluralize
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE, SMALL_PAGE, chunks
from coordq.engine.durability import skip_replica_wait
from coordq.work.tasks.calls.heartbeat import list_worker_claims, reclaim_expired
from coordq.work.worker.child_pool import ChildPool
from coordq.work.worker.shared_claim_table import ClaimPhase

_log = logging.getLogger("coordq.worker")


class ClaimComparison:
    """Finds a worker's lost and unknown claims on one shard."""

    def __init__(self, engine: AsyncEngine, child_pool: ChildPool, shard: int) -> None:
        self._engine = engine
        self._child_pool = child_pool
        self._shard = shard
        self._lease_s = child_pool.settings.lease_s
        self._compared_at = -math.inf
        self._lost: set[str] = set()
        self._unknown_since: dict[str, float] = {}
        self.lost_count = 0
        """How many claims the worker has lost on this shard."""

    @property
    def is_due(self) -> bool:
        """Whether a lease has passed since the last comparison, or Redis may have been replaced."""
        has_reconnected = self._engine.last_outage.failed_at > self._compared_at
        return has_reconnected or clock.monotonic() - self._compared_at >= self._lease_s

    async def run(self) -> None:
        """Stops the runs of lost claims, and releases unknown claims. Raises CoordqError."""
        self._compared_at = clock.monotonic()
        claims = self._child_pool.claims(self._shard)
        with skip_replica_wait():
            in_redis = await self._engine.run(
                list_worker_claims(self._shard, self._child_pool.worker)
            )
            lost = await self._without_lease(list(claims.keys() - in_redis))
            # A child gives up a claim only after Redis has its outcome, so most of these have ended
            # meanwhile.
            claims_now = self._child_pool.claims(self._shard)
            lost &= claims_now.keys()
            # This process may have revoked a prefetched claim itself.
            lost = {one for one in lost if claims_now[one][1].phase != ClaimPhase.PREFETCHED}
            for member in lost:
                child, claim = claims_now[member]
                child.cancel(claim, "lost")
            # A lost claim stays in its child until the handler has stopped. Count it once.
            self.lost_count += len(lost - self._lost)
            self._lost = lost
            await self._release_unknown(in_redis - claims.keys() - claims_now.keys())

    async def _without_lease(self, members: list[str]) -> set[str]:
        """Returns the claims that Redis does not have. The list of claims may have missed some."""
        key = keys.lease(keys.root(self._engine.namespace, self._shard))
        missing: set[str] = set()
        for page in chunks(members, PAGE):
            scores = await self._engine.execute(self._shard, "ZMSCORE", key, *page)
            missing.update(member for member, score in zip(page, scores, strict=True) if not score)
        return missing

    async def _release_unknown(self, unknown: set[str]) -> None:
        """Releases the claims that have stayed unknown for a lease.

        A reply may only be late. But a child starts no task whose reply took as long as a lease.
        """
        now = clock.monotonic()
        self._unknown_since = {member: self._unknown_since.get(member, now) for member in unknown}
        lease_ago = self._compared_at - self._lease_s
        overdue = [member for member, since in self._unknown_since.items() if since <= lease_ago]
        for page in chunks(overdue, SMALL_PAGE):
            call = reclaim_expired(self._shard, limit=len(page), unknown=page)
            released = await self._engine.run(call)
            if released.count:
                claims = pluralize(released.count, "claim")
                _log.warning("released %s that no child process had received", claims)
