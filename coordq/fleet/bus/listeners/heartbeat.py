"""Heartbeats that a worker's parent process sends on behalf of its children's listeners.

A child's event loop may be blocked, so the parent renews the worker's consumer group memberships.
If a child is late in extending the visibility of its messages, the parent does that too, so that no
other worker receives them.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from itertools import count
from typing import Final, Literal

from coordq.base import clock
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError
from coordq.fleet.bus.calls.listener_registry import (
    RENEW_S,
    GroupVersion,
    register_listeners,
    renew_listeners,
)
from coordq.fleet.bus.calls.receive import extend_consumer
from coordq.work.process.redis_outages import last_call
from coordq.work.worker.child_pool import ChildPool
from coordq.work.worker.child_process import ChildPhase, ChildProcess
from coordq.work.worker.ipc import ReadyEvent

RETRY_S: Final = 1.0
FULL_EVERY: Final = 30
"""Once in this many renewals, the worker registers with all its consumer groups again.

Unlike an ordinary renewal, this keeps the groups' Redis keys from expiring.
"""
LATE_MAX_S: Final = 15.0
"""How long the parent process waits for a child process to extend its messages' visibility.

After this time, the parent extends the visibility on the child's behalf. The wait is also capped at
half the shortest visibility timeout.
"""
CHECKS: Final = 4
"""How many times the parent process checks on a child process within each waiting period.

The parent waits up to LATE_MAX_S for a child to extend its messages' visibility timeout, and then
extends it on the child's behalf.
"""

_log = logging.getLogger("coordq.worker")


class ListenerHeartbeat:
    """Renews a worker's group memberships, and extends the visibility of its messages."""

    def __init__(
        self, engine: AsyncEngine, *, worker: str, child_pool: ChildPool, may_restart: bool
    ) -> None:
        self._engine = engine
        self._worker = worker
        self._child_pool = child_pool
        self._may_restart = may_restart
        self._versions: dict[int, set[GroupVersion]] = {}
        """The consumer group definitions that each child process uses, by the child's index.

        An entry is kept while its child process restarts.
        """
        self._joined: list[set[GroupVersion]] = [set() for _ in range(engine.shards)]
        """For each shard, the `GroupVersion`s that this worker is currently registered for."""

    def add_child(self, child: ChildProcess, ready: ReadyEvent) -> None:
        """Records the consumer groups that a child process has joined."""
        self._versions[child.index] = {GroupVersion(*fields) for fields in ready["groups"]}
        for joined in self._joined:
            joined.update(self._versions[child.index])

    async def renew(self, shard: int) -> None:
        """Renews the worker's consumer group memberships on a shard, until cancelled.

        Errors are not logged, because the worker's main heartbeat already reports Redis outages.
        """
        pause_s = RENEW_S
        for number in count(1):
            await asyncio.sleep(pause_s)
            # Retry soon after a failure. A successful renewal restores the normal pause below.
            pause_s = RETRY_S
            with suppress(CoordqError, TimeoutError), skip_replica_wait():
                async with asyncio.timeout(RENEW_S):
                    await self._leave_unused(shard)
                    await self._renew(shard, full=number % FULL_EVERY == 0)
                pause_s = RENEW_S

    async def _renew(self, shard: int, *, full: bool) -> None:
        """Renews the worker's consumer group memberships on a shard.

        With `full`, sends each group's complete registration again, instead of just a renewal.
        """
        versions = sorted(self._joined[shard])
        if versions and not full:
            unregistered = await self._engine.run(renew_listeners(shard, self._worker, versions))
            versions = [version for version in versions if version.group in unregistered]
        for version in versions:
            await self._engine.run(register_listeners(shard, self._worker, version, "renew"))

    async def _leave_unused(self, shard: int) -> None:
        """Unregisters the worker from each `GroupVersion` that no child process uses any more."""
        action: Literal["leave", "quit"] = "leave" if self._may_restart else "quit"
        unused = self._joined[shard].difference(*self._versions.values())
        for version in unused:
            # Forget the membership even if the call below fails, since Redis then lets it expire.
            self._joined[shard].discard(version)
            await self._engine.run(register_listeners(shard, self._worker, version, action))

    async def leave(self) -> None:
        """Leaves all consumer groups at shutdown. Gives up if Redis does not respond."""

        async def leave_all() -> None:
            for shard in range(self._engine.shards):
                await self._leave_unused(shard)

        self._versions.clear()
        with skip_replica_wait():
            await last_call(leave_all(), "the worker could not leave its consumer groups", log=_log)

    async def extend(self, child: ChildProcess, shard: int, visibilities_s: list[float]) -> None:
        """Extends the visibility of a child process's messages if the child fails to do so.

        This runs until the child process exits.
        """
        late_s = min(LATE_MAX_S, min(visibilities_s) / 2)
        call = extend_consumer(
            shard,
            child.consumer,
            keep_s=max(*visibilities_s, 2 * LATE_MAX_S),
            hold_ms=round(min(visibilities_s) * 1000),
        )
        while child in self._child_pool.children:
            now_s = clock.monotonic()
            if now_s - child.claim_table.extended_s(shard) > late_s:
                with suppress(CoordqError, TimeoutError):
                    async with asyncio.timeout(max(RETRY_S, late_s / 2)):
                        await self._engine.run(call)
                    if child.phase is not ChildPhase.EXITED:
                        child.claim_table.mark_extended(shard, now_s)
            await asyncio.sleep(late_s / CHECKS)
