"""The plans that a client has open in one process, and the thread on which they sync.

With a dedicated thread, plans keep syncing while the caller is busy, and are not tied to any of the
caller's event loops.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from coordq.base.ids import new_id
from coordq.coordination.plans import calls
from coordq.coordination.plans.replication import storage
from coordq.coordination.plans.replication.replica_cache import ReplicaCache
from coordq.coordination.plans.replication.replica_sync import ReplicaSync
from coordq.coordination.plans.replication.replicator import Replicator
from coordq.coordination.plans.replication.stored_plan import first_cursor, new_replica
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.redis_url import RedisURL
from coordq.engine.sync_loop_runner import LoopThread
from coordq.errors import CoordqError, InvalidOption

_log = logging.getLogger("coordq.plans")


class OpenPlans:
    """Opens and closes replicas. Its coroutines run on `thread`, which starts on first use."""

    def __init__(self, address: RedisURL, shards: int, redis_timeout_s: float | None) -> None:
        self.thread = LoopThread()
        self.cache = ReplicaCache(self.thread)
        """The replicas that are reused between calls; see `cached_plan.py` and `cached_copy.py`."""
        self._engine = AsyncEngine(address, redis_timeout_s=redis_timeout_s, name="coordq-plans")
        self._engine.shards = shards
        self._engine.loss_detector.start_watching(shards)
        self._open: set[Replicator] = set()

    async def open(
        self, name: str, me: str, wanted: calls.PlanOptions, *, create: bool
    ) -> Replicator:
        """Loads a plan, and starts its background work."""
        replicator = await self.load(name, me, wanted, create=create)
        self._open.add(replicator)
        await replicator.start()
        with suppress(CoordqError):  # The replicator retries in the background, and logs errors.
            await replicator.follower.follow()
        return replicator

    async def load(
        self, name: str, me: str, wanted: calls.PlanOptions, *, create: bool
    ) -> Replicator:
        """Returns a replica that syncs only when it is asked to."""
        engine = self._engine
        cursor = first_cursor(name, engine.shards)
        # Create a throwaway replica, so that an invalid agent name or a missing package raises
        # before the plan is created.
        new_replica(me)
        if create or wanted.trim_after or wanted.retention_ms:
            options = await engine.run(calls.create(cursor, new_id() if create else "", wanted))
        else:
            options = await storage.read_options(engine, cursor)
        stored = await storage.load(engine, cursor)
        if wanted.window_ms not in (0, options.window_ms):
            raise InvalidOption(
                f"Plan {name!r} was created with another conflict_window. Leave it out.",
                option="conflict_window",
            )
        return Replicator(engine, ReplicaSync(engine, stored, me, options))

    async def close_plan(self, replicator: Replicator) -> None:
        """Sends a plan's remaining edits, and closes the plan.

        Raises if the edits cannot be sent.
        """
        try:
            await replicator.close()
        finally:
            self._open.discard(replicator)

    def close(self) -> None:
        """Closes all plans and ends the thread; blocks until then."""
        self.cache.clear()
        self.thread.close(self._close_all)

    async def _close_all(self) -> None:
        try:
            await asyncio.gather(*map(self._close_or_log, tuple(self._open)))
        finally:
            await self._engine.close()

    async def _close_or_log(self, replicator: Replicator) -> None:
        try:
            await self.close_plan(replicator)
        except CoordqError as error:
            _log.warning(
                "plan %s: %d edits are lost: %s", replicator.name, replicator.replica.unsent, error
            )
