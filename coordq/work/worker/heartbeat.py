"""Sends the worker's heartbeats, which renew its lease. All its claims live under that lease.

The parent sends the heartbeats. In a child, a handler that blocks the event loop or holds the GIL
would make a healthy process look dead.

A heartbeat names no claim, so it costs the same for any number of tasks. Instead, the parent now
and then compares its children's claims with Redis's in the background; see `claim_comparison.py`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks, wait_for_event
from coordq.base.wording import pluralize
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection
from coordq.engine.call import SMALL_PAGE
from coordq.errors import CoordqError, SchemaMismatch
from coordq.work.process.redis_outages import OutageLog, RefusalBackoff, last_call
from coordq.work.tasks.calls.heartbeat import (
    HeartbeatReply,
    HeartbeatRequest,
    heartbeat,
    reclaim_expired,
    unregister_worker,
)
from coordq.work.tasks.queues.worker_info import WorkerInfo
from coordq.work.worker.child_pool import ChildPool
from coordq.work.worker.claim_comparison import ClaimComparison
from coordq.work.worker.settings import WorkerSettings

RETRY_S: Final = 0.3

_log = logging.getLogger("coordq.worker")

Info = Callable[[], WorkerInfo]


@dataclass(slots=True)
class _ShardState:
    """The worker's heartbeat state for one shard."""

    outage: OutageLog
    comparison: ClaimComparison
    comparing: BackgroundTasks = field(default_factory=BackgroundTasks)
    """Holds the asyncio task of the comparison, while it runs."""
    reclaiming: BackgroundTasks = field(default_factory=BackgroundTasks)
    """Holds the asyncio task that reclaims expired leases, while it runs."""
    refusals: RefusalBackoff = field(default_factory=lambda: RefusalBackoff(_log))
    beat_requested: asyncio.Event = field(default_factory=asyncio.Event)
    sent_info: bytes | None = None
    """The worker's info as Redis has it."""
    joined_as: int | None = None
    """The value of `Heartbeat.incarnation` when the worker registered on the shard, or None."""
    renewed_at: float = 0.0
    """When the last answered beat was sent, in monotonic seconds."""
    unsafe_until: float | None = None
    """When the last silence ended in which the lease may have expired.

    It is None again once a comparison that began later has ended.
    """
    held: int = 0
    """How many claims Redis had for the worker at the last beat."""
    next_expiry_at: float = math.inf
    """When the shard's next lease expires, across all workers."""
    has_expired_leases: bool = False


@dataclass(eq=False, repr=False)
class Heartbeat:
    """Sends the heartbeats of one worker.

    Args:
        info: Returns the worker's *info*, which is its entry in the list of workers.
    """

    engine: AsyncEngine
    worker: str
    settings: WorkerSettings
    child_pool: ChildPool
    info: Info

    def __post_init__(self) -> None:
        self.incarnation = 1
        """Starts at 1, and increases each time the worker rejoins after being declared dead."""
        self._shards = [
            _ShardState(
                OutageLog(_log, where=f" (shard {shard})", meanwhile="running tasks continue"),
                ClaimComparison(self.engine, self.child_pool, shard),
            )
            for shard in range(self.engine.shards)
        ]
        self._timeout_s = max(1.0, self.settings.lease_s / 3)

    @property
    def lost(self) -> int:
        """The number of claims that the worker has lost."""
        return sum(state.comparison.lost_count for state in self._shards)

    @property
    def has_expired_leases(self) -> bool:
        """Whether the last beat on any shard found an expired lease."""
        return any(state.has_expired_leases for state in self._shards)

    def silent_s(self) -> float:
        """Returns the longest time for which a shard has not answered. Call `join` first."""
        return clock.monotonic() - min(state.renewed_at for state in self._shards)

    async def join(self) -> None:
        """Registers the worker on every shard, before the first child claims."""
        for shard, state in enumerate(self._shards):
            async with await self.engine.dedicated(shard) as connection:
                await self._renew(connection, shard)
            state.unsafe_until = None
            self.child_pool.confirm(shard, state.renewed_at)

    async def run(self, shard: int) -> None:
        """Sends heartbeats to one shard until cancelled."""
        state = self._shards[shard]
        connection = await self.engine.dedicated(shard)
        try:
            while True:
                began = clock.monotonic()
                is_answered = await self._beat(connection, shard)
                pause_s = self.settings.beat_s if is_answered else RETRY_S
                due_s = began + pause_s * random.uniform(0.98, 1.02)
                # Reclaiming finds out when the next lease expires, so give it until the next beat.
                await state.reclaiming.wait(due_s - clock.monotonic())
                # If any worker's lease expires before the next heartbeat is due, send the heartbeat
                # at that moment, so that the task is reclaimed at once.
                left_s = min(due_s, state.next_expiry_at) - clock.monotonic()
                if await wait_for_event(state.beat_requested, max(0.01, left_s)):
                    state.beat_requested.clear()
        finally:
            await state.reclaiming.close()
            await state.comparing.close()
            await connection.close()

    def beat_now(self) -> None:
        """Requests an immediate heartbeat, so that a status change is visible at once."""
        for state in self._shards:
            state.beat_requested.set()

    async def _beat(self, connection: DedicatedConnection, shard: int) -> bool:
        """Sends one heartbeat and acts on the reply. Returns whether Redis has answered."""
        state = self._shards[shard]
        state.next_expiry_at = math.inf
        try:
            async with asyncio.timeout(self._timeout_s):
                reply = await self._renew(connection, shard)
        except SchemaMismatch:
            # Let this error stop the worker. The namespace's layout in Redis has changed, so
            # producers no longer enqueue to the shards that this worker reads.
            raise
        except (CoordqError, TimeoutError) as error:
            state.outage.failed(error)
            self.engine.last_outage.note_renewal_error(error)
            return False
        state.outage.answered()
        claims = self.child_pool.claims(shard) if reply.cancelled else {}
        for member in reply.cancelled.intersection(claims):
            child, claim = claims[member]
            child.cancel(claim, "cancelled")
        self._check_claims(shard)
        if self.engine.last_outage.was_slow_within(self.settings.lease_s):
            state.next_expiry_at = math.inf
        elif state.has_expired_leases and not state.reclaiming:
            state.reclaiming.start(self._reclaim_expired(shard))
        return True

    async def _renew(self, connection: DedicatedConnection, shard: int) -> HeartbeatReply:
        """Runs the heartbeat script, and sends the info if it has changed."""
        state = self._shards[shard]
        info = json.dumps(self.info().to_json(), separators=(",", ":")).encode()
        changed_info = info if info != state.sent_info else b""
        incarnation = self.incarnation
        may_join = state.joined_as != incarnation
        request = HeartbeatRequest(self.worker, changed_info, self.settings.lease_ms, may_join)
        sent_at = clock.monotonic()
        reply = await connection.run(heartbeat(shard, request))
        if clock.monotonic() - state.renewed_at > self.settings.safe_silence_s or not reply.known:
            state.unsafe_until = clock.monotonic()
        state.renewed_at = sent_at
        state.held = reply.held
        state.has_expired_leases = reply.lease_expires_in_ms <= 0
        state.next_expiry_at = _expiry(reply.lease_expires_in_ms)
        if reply.known:
            state.sent_info = info
            state.joined_as = incarnation
        else:
            self._rejoin_fleet(shard)
        return reply

    def _check_claims(self, shard: int) -> None:
        """Tells the children that the lease was renewed, or starts a comparison of the claims."""
        state = self._shards[shard]
        may_have_lost_claims = state.unsafe_until is not None
        # The children learn of the renewal only once the runs of lost claims were told to stop.
        if not may_have_lost_claims:
            self.child_pool.confirm(shard, state.renewed_at)
        # Equal counts prove nothing: Redis may have lost a call that ended one claim and made one.
        has_claims = state.held or self.child_pool.running()
        is_due = may_have_lost_claims or (has_claims and state.comparison.is_due)
        if is_due and not state.comparing:
            state.comparing.start(self._compare_claims(shard))

    async def _compare_claims(self, shard: int) -> None:
        state = self._shards[shard]
        began = clock.monotonic()
        try:
            await state.comparison.run()
        except CoordqError as error:
            await state.refusals.pause("comparing claims", error)
            return
        if state.unsafe_until is not None and state.unsafe_until <= began:
            state.unsafe_until = None
            self.child_pool.confirm(shard, state.renewed_at)

    def _rejoin_fleet(self, shard: int) -> None:
        """Makes the next heartbeat register the worker again, after a shard has forgotten it.

        `incarnation`, which counts the worker's registrations, increases only once even if several
        shards have removed the worker.
        """
        state = self._shards[shard]
        if state.joined_as == self.incarnation:
            self.incarnation += 1
            _log.warning("is no longer registered: rejoining as incarnation %d", self.incarnation)
        state.sent_info = None
        state.joined_as = None
        state.beat_requested.set()

    async def _reclaim_expired(self, shard: int) -> None:
        """Reclaims the expired leases of any worker, page by page."""
        state = self._shards[shard]
        while True:
            try:
                reclaimed = await self.engine.run(reclaim_expired(shard))
            except CoordqError as error:
                await state.refusals.pause("reclaiming", error)
                return
            state.refusals.reset()
            if reclaimed.count:
                claims = pluralize(reclaimed.count, "claim")
                _log.warning("reclaimed %s whose lease had expired", claims)
            state.next_expiry_at = _expiry(reclaimed.lease_expires_in_ms)
            if reclaimed.count < SMALL_PAGE:
                return

    async def leave(self) -> None:
        """Unregisters the worker from all shards. A failure is only logged."""

        async def leave_all() -> None:
            for shard in range(self.engine.shards):
                await self.engine.run(unregister_worker(shard, self.worker))

        await last_call(leave_all(), "the worker could not be unregistered", log=_log)


def _expiry(expires_in_ms: int | None) -> float:
    """Returns when to reclaim an expiring lease, with jitter so workers do not all try at once."""
    if expires_in_ms is None:
        return math.inf
    return clock.monotonic() + max(0, expires_in_ms) / 1000 + random.uniform(0.02, 0.2)
