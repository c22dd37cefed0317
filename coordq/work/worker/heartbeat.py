"""Sends the worker's heartbeats, which renew all its leases in one round trip per shard.

The parent sends the heartbeats. In a child, a handler that blocks the event loop or holds the GIL
would make a healthy process look dead.

A script costs Redis much more than plain commands, so there are three kinds of heartbeat:

- A *full* beat runs the script `tasks/heartbeat`. It reports the worker's whole status, and returns
  the lost and cancelled claims.
- A *keep-alive* uses plain commands, and only renews the worker's registration and leases.
- A *check* is a keep-alive that also reports the counters, and detects whether a full beat is
  needed. Every third beat is a check, as is the first beat after the worker becomes busy or idle. A
  worker without claims sends every third beat in full instead, which takes only one request.

Keep-alives and checks are called *brief* beats. Their commands must contain expiry times on Redis's
clock, which the worker estimates from the last full beat or check. The estimate is never ahead of
Redis, and is behind by at most that call's round-trip time.

An overloaded worker keeps what it holds before it takes more. Otherwise it would lose its leases
and claim the same tasks again, which would make the next heartbeats late too. Three rules prevent
that:

- While heartbeats are slow, only an idle child may claim.
- Each page of claims has its own connection. Redis reads about 16 kB from a connection in each
  round of its event loop, so a long request would wait through many rounds of other clients' work.
- Other workers' expired leases are reclaimed in the background, on another connection.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait, wait_for_event
from coordq.base.durations import format_duration
from coordq.base.ids import shard_of
from coordq.base.wording import pluralize
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection
from coordq.engine.call import SMALL_PAGE, chunks
from coordq.errors import CoordqError, SchemaMismatch
from coordq.work.process.redis_outages import OutageLog, RefusalBackoff, last_call
from coordq.work.tasks.calls.heartbeat import (
    HeartbeatReply,
    HeartbeatRequest,
    brief_heartbeat,
    heartbeat,
    read_brief_reply,
    reclaim_expired,
    unregister_worker,
)
from coordq.work.tasks.queues.worker_info import WorkerInfo
from coordq.work.worker.child_pool import ChildPool
from coordq.work.worker.child_process import ChildProcess
from coordq.work.worker.settings import LEASE_BEATS, WorkerSettings
from coordq.work.worker.shared_claim_table import ClaimRecord

CHUNK: Final = 500
"""The maximum number of claims in one heartbeat call."""
RETRY_S: Final = 0.3
LARGE_BEAT_PATIENCE: Final = 1.5
"""How many times longer than a small beat a beat with several pages may take."""
CHECK_EVERY: Final = 3
"""Every third heartbeat also asks Redis when the next lease of any worker expires.

If these checks were further apart, a lease that was renewed just before one check could expire
before the next.
"""
SLACK_BEATS: Final = 0.25
"""The tolerance for timing errors, as a fraction of the heartbeat interval.

A heartbeat normally uses cheap plain commands. It runs the Lua script instead if it is late by more
than this, or if the estimate of Redis's clock may be off by more than this.
"""

_log = logging.getLogger("coordq.worker")

Info = Callable[[], WorkerInfo]
Claims = Sequence[tuple[ChildProcess, ClaimRecord]]


@dataclass(slots=True)
class _ShardState:
    """The worker's heartbeat state for one shard."""

    schedule: HeartbeatSchedule
    outage: OutageLog
    connections: list[DedicatedConnection] = field(default_factory=list)
    """One connection for each page of claims. Brief beats use the first."""
    reclaiming: BackgroundTasks = field(default_factory=BackgroundTasks)
    """Holds the asyncio task that reclaims expired leases, while it runs."""
    reclaim_refusals: RefusalBackoff = field(default_factory=lambda: RefusalBackoff(_log))
    beat_requested: asyncio.Event = field(default_factory=asyncio.Event)
    sent_info: bytes | None = None
    """The worker's info as Redis has it."""
    sent_status: WorkerInfo | None = None
    """The info that was last sent to Redis, without its counters."""
    sent_busy: bool = False
    """Whether the info that was last sent shows running tasks or messages."""
    joined_as: int | None = None
    """The value of `Heartbeat.incarnation` when the worker registered on the shard, or None."""
    confirmed_ns: int = 0
    """When the last answered beat was sent, on the monotonic clock."""
    fastest_s: float = math.inf
    """The duration of the fastest beat, which measures the distance to Redis without its load."""
    is_overloaded: bool = False
    """Whether the last beat was slow or timed out, and had claims to renew."""
    has_expired_leases: bool = False
    lost_claims: set[str] = field(default_factory=set)
    """The claims that the last full beat reported as lost."""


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
        self.lost = 0
        """The number of claims that the worker has lost."""
        self._shards = [
            _ShardState(
                HeartbeatSchedule(beat_s=self.settings.beat_s, lease_s=self.settings.lease_s),
                OutageLog(_log, where=f" (shard {shard})", meanwhile="running tasks continue"),
            )
            for shard in range(self.engine.shards)
        ]
        self._timeout_s = max(1.0, self.settings.lease_s / 3)
        self._tolerance_s = self._timeout_s / 3
        """How much longer than the fastest beat a beat may take, before it counts as slow."""

    @property
    def is_overloaded(self) -> bool:
        """Whether slow heartbeats keep the worker from claiming more tasks."""
        return any(state.is_overloaded for state in self._shards)

    @property
    def has_expired_leases(self) -> bool:
        """Whether the last full beat on any shard found an expired lease."""
        return any(state.has_expired_leases for state in self._shards)

    def silent_s(self) -> float:
        """Returns the longest time for which a shard has not answered. Call `join` first."""
        oldest_ns = min(state.confirmed_ns for state in self._shards)
        return clock.monotonic() - oldest_ns / 1e9

    async def join(self) -> None:
        """Registers the worker on every shard, before the first child claims."""
        for shard in range(self.engine.shards):
            began = clock.monotonic()
            async with await self.engine.dedicated(shard) as connection:
                await self._renew_and_send_info(connection, shard, ())
            self._confirm(shard, renewed_s=began, began=began, claims=())

    async def run(self, shard: int) -> None:
        """Sends heartbeats to one shard until cancelled."""
        state = self._shards[shard]
        try:
            while True:
                began = clock.monotonic()
                is_answered = await self._beat(shard)
                pause_s = self.settings.beat_s if is_answered else RETRY_S
                due_s = began + pause_s * random.uniform(0.98, 1.02)
                # Reclaiming finds out when the next lease expires, so give it until the next beat.
                await state.reclaiming.wait(due_s - clock.monotonic())
                # If any worker's lease expires before the next heartbeat is due, send the heartbeat
                # at that moment, so that the task is reclaimed at once.
                left_s = min(due_s, state.schedule.expiry_s) - clock.monotonic()
                if await wait_for_event(state.beat_requested, max(0.01, left_s)):
                    state.beat_requested.clear()
                    state.schedule.interrupt()
        finally:
            await state.reclaiming.close()
            await self._set_connection_count(shard, 0)

    def beat_now(self) -> None:
        """Requests an immediate full heartbeat, so that a status change is visible at once."""
        for state in self._shards:
            state.beat_requested.set()

    async def _set_connection_count(self, shard: int, count: int) -> None:
        """Adds or closes connections to a shard, until there are `count`."""
        connections = self._shards[shard].connections
        while len(connections) < count:
            connections.append(await self.engine.dedicated(shard))
        while len(connections) > count:
            await connections.pop().close()

    async def _beat(self, shard: int) -> bool:
        """Sends one heartbeat, and returns whether Redis has answered it."""
        state = self._shards[shard]
        claims = [
            (child, claim)
            for child in self.child_pool.children
            for claim in child.claims()
            if shard_of(claim.member) == shard
        ]
        pages = list(chunks(claims, CHUNK)) or [[]]  # an idle worker sends one call too
        await self._set_connection_count(shard, len(pages))
        # A timeout replaces the connections. That cures a dead one, but makes a busy Redis read all
        # pages again, so a large beat waits nearly as long as the children do.
        timeout_s = self._timeout_s if len(pages) == 1 else LARGE_BEAT_PATIENCE * self._timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                if not await self._send_brief_beat(shard, claims):
                    await self._send_full_beat(shard, pages)
        except SchemaMismatch:
            # Let this error stop the worker. The namespace's layout in Redis has changed, so
            # producers no longer enqueue to the shards that this worker reads.
            raise
        except (CoordqError, TimeoutError) as error:
            state.schedule.interrupt()
            state.outage.failed(error)
            # When Redis is back, a heartbeat has to begin the grace period before any reclaiming.
            state.reclaiming.cancel()
            if claims and isinstance(error, TimeoutError):
                self._set_overloaded(shard, timeout_s, is_overloaded=True)
            return False
        state.outage.answered()
        return True

    async def _send_brief_beat(self, shard: int, claims: Claims) -> bool:
        """Tries to send a cheap heartbeat, which uses plain Redis commands instead of Lua.

        Returns False if the caller must run the full heartbeat script instead.
        """
        state = self._shards[shard]
        schedule = state.schedule
        began = clock.monotonic()
        kind = schedule.next(began)
        if kind is BeatKind.FULL or len(claims) > CHUNK:
            return False
        info = self.info()
        if _without_counters(info) != state.sent_status:
            return False
        # Report a change between idle and busy at once. Otherwise `coordq top` would show the old
        # state for up to three heartbeats.
        is_busy = _is_busy(info)
        detailed = kind is BeatKind.CHECK or is_busy != state.sent_busy
        if kind is BeatKind.CHECK and not claims:
            # If the worker is idle, run the full heartbeat script instead. That takes one Redis
            # request rather than five plain commands, and some Redis providers charge per request.
            return False
        encoded_info = _encoded(info) if detailed else b""
        changed_info = encoded_info if encoded_info != state.sent_info else b""
        members = _members(claims)
        request = HeartbeatRequest(self.worker, members, changed_info, self.settings.lease_ms)
        root = keys.root(self.engine.namespace, shard)
        now_ms = schedule.redis_ms(began)
        lag_s = schedule.lag_s
        commands = brief_heartbeat(root, request, now_ms, detailed=detailed)
        replies = await state.connections[0].attempt(*commands)
        replied_s = clock.monotonic()
        reply = read_brief_reply(request, replies)
        if not reply.ok:
            return False
        if reply.detailed:
            state.sent_info = encoded_info
            state.sent_busy = is_busy
            schedule.expiry_s = _expiry(reply.lease_expires_in_ms)
            schedule.record_check(sent_s=began, received_s=replied_s, now_ms=reply.now_ms)
        else:
            schedule.record_keep_alive(sent_s=began)
        if reply.claims_missing:
            schedule.interrupt()
        # Tell the children that the leases were renewed `lag_s` earlier than they really were. The
        # new expiry was computed from an estimate of Redis's clock that may be `lag_s` behind, so
        # the leases may end that much sooner.
        self._confirm(shard, renewed_s=began - lag_s, began=began, claims=claims)
        return True

    async def _send_full_beat(self, shard: int, pages: Sequence[Claims]) -> None:
        """Runs the heartbeat script for all pages of claims at once.

        The children count every lease from the time when the first page was sent, so they never
        overestimate the time left.
        """
        state = self._shards[shard]
        schedule = state.schedule
        began = clock.monotonic()
        schedule.expiry_s = math.inf
        other_pages = zip(state.connections[1:], pages[1:], strict=True)
        calls = [self._renew_and_send_info(state.connections[0], shard, pages[0])]
        calls += [self._renew(connection, shard, page) for connection, page in other_pages]
        in_flight = [BackgroundTasks.start_awaited(call) for call in calls]
        try:
            replies = await asyncio.gather(*in_flight)
        finally:
            await cancel_and_wait(*in_flight)
        replied_s = clock.monotonic()
        lost: set[str] = set()
        for page, reply in zip(pages, replies, strict=True):
            _stop_handlers(page, reply)
            lost.update(reply.lost)
        # Count only newly lost claims. Redis reports a lost claim in every full heartbeat until its
        # handler has stopped.
        self.lost += len(lost - state.lost_claims)
        state.lost_claims = lost
        self._confirm(shard, renewed_s=began, began=began, claims=pages[0])
        schedule.record_full(sent_s=began, received_s=replied_s, now_ms=replies[0].now_ms)
        schedule.expiry_s = _expiry(replies[0].lease_expires_in_ms)
        # Reclaim only after the script, which begins a grace period if Redis was unavailable.
        if replies[0].has_expired_leases and not state.reclaiming:
            state.reclaiming.start(self._reclaim_expired(shard))

    async def _renew(
        self, connection: DedicatedConnection, shard: int, claims: Claims
    ) -> HeartbeatReply:
        """Runs the heartbeat script for some claims, without the worker's info."""
        lease_ms = self.settings.lease_ms
        request = HeartbeatRequest(self.worker, _members(claims), b"", lease_ms, may_join=False)
        return await connection.run(heartbeat(shard, request))

    async def _renew_and_send_info(
        self, connection: DedicatedConnection, shard: int, claims: Claims
    ) -> HeartbeatReply:
        """Runs the heartbeat script for some claims, and sends the info if it has changed."""
        state = self._shards[shard]
        info = self.info()
        encoded_info = _encoded(info)
        changed_info = encoded_info if encoded_info != state.sent_info else b""
        incarnation = self.incarnation
        may_join = state.joined_as != incarnation
        request = HeartbeatRequest(
            self.worker, _members(claims), changed_info, self.settings.lease_ms, may_join=may_join
        )
        reply = await connection.run(heartbeat(shard, request))
        state.has_expired_leases = reply.has_expired_leases
        if reply.known:
            state.sent_info = encoded_info
            state.joined_as = incarnation
            state.sent_status = _without_counters(info)
            state.sent_busy = _is_busy(info)
        else:
            ahead_ms = reply.now_ms - state.schedule.redis_ms(clock.monotonic())
            self._rejoin_fleet(shard, after_step=ahead_ms > self.settings.lease_ms)
        return reply

    def _rejoin_fleet(self, shard: int, *, after_step: bool) -> None:
        """Makes the next heartbeat register the worker again, after a shard has declared it dead.

        `incarnation`, which counts the worker's registrations, increases only once even if several
        shards have removed the worker.

        Args:
            after_step: Whether the registration expired only because Redis's clock jumped.
        """
        state = self._shards[shard]
        if state.joined_as == self.incarnation:
            self.incarnation += 1
            cause = "the clock of Redis has stepped" if after_step else "was declared dead"
            _log.warning("%s: rejoining as incarnation %d", cause, self.incarnation)
        state.sent_info = None
        state.sent_status = None
        state.joined_as = None
        state.beat_requested.set()

    def _confirm(self, shard: int, *, renewed_s: float, began: float, claims: Claims) -> None:
        """Tells the children that a beat was answered, and for how long they may claim more tasks.

        Args:
            renewed_s: The moment from which the renewed leases count.
            began: When the beat was sent.
        """
        state = self._shards[shard]
        now = clock.monotonic()
        took_s = now - began
        state.fastest_s = min(state.fastest_s, took_s)
        allowed_s = state.fastest_s + self._tolerance_s
        is_slow = took_s > allowed_s
        # With a deadline, the children also stop claiming while a slow beat is still unanswered.
        next_beat_s = max(now, began + self.settings.beat_s)
        claim_until_s = 0.0 if is_slow else next_beat_s + allowed_s
        state.confirmed_ns = int(renewed_s * 1e9)
        self.child_pool.confirm(shard, state.confirmed_ns, int(claim_until_s * 1e9))
        self._set_overloaded(shard, took_s, is_overloaded=is_slow and bool(claims))

    def _set_overloaded(self, shard: int, took_s: float, *, is_overloaded: bool) -> None:
        state = self._shards[shard]
        if is_overloaded and not state.is_overloaded:
            _log.warning(
                "overloaded: a heartbeat to shard %d took %s. Running tasks continue, "
                "but no more are claimed until heartbeats are fast again",
                shard,
                format_duration(took_s * 1000),
            )
        elif state.is_overloaded and not is_overloaded:
            _log.info("tasks are claimed from shard %d again", shard)
        state.is_overloaded = is_overloaded

    async def _reclaim_expired(self, shard: int) -> None:
        """Reclaims the expired leases of any worker, page by page."""
        state = self._shards[shard]
        while True:
            try:
                reclaimed = await self.engine.run(reclaim_expired(shard))
            except CoordqError as error:
                await state.reclaim_refusals.pause("reclaiming", error)
                return
            state.reclaim_refusals.reset()
            if reclaimed.count:
                claims = pluralize(reclaimed.count, "claim")
                _log.warning("reclaimed %s whose lease had expired", claims)
            state.schedule.expiry_s = _expiry(reclaimed.lease_expires_in_ms)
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


def _members(claims: Claims) -> tuple[str, ...]:
    return tuple(claim.member for _, claim in claims)


def _encoded(info: WorkerInfo) -> bytes:
    return json.dumps(info.to_json(), separators=(",", ":")).encode()


def _is_busy(info: WorkerInfo) -> bool:
    return bool(info.running or info.messages_running)


def _without_counters(info: WorkerInfo) -> WorkerInfo:
    """Returns the worker's info without the counters, which may reach Redis a few seconds late.

    A change to any other field forces a full heartbeat.
    """
    return replace(
        info,
        running=0,
        succeeded=0,
        failed=0,
        messages_running=0,
        messages_ended=0,
        held_ms=0,
        worked_ms=0,
        waits=[],
        runs=[],
        by_agent={},
        children=[replace(child, running=0) for child in info.children],
    )


def _stop_handlers(claims: Claims, reply: HeartbeatReply) -> None:
    """Tells the children to stop the handlers of claims that are lost or cancelled."""
    if not reply.lost and not reply.cancelled:
        return
    by_member = {claim.member: (child, claim) for child, claim in claims}
    for reason, members in (("lost", reply.lost), ("cancelled", reply.cancelled)):
        for member in members:
            child, claim = by_member[member]
            child.cancel(claim, reason)


class BeatKind(Enum):
    """The kinds of heartbeats."""

    FULL = "full"
    CHECK = "check"
    KEEP_ALIVE = "keep-alive"


class HeartbeatSchedule:
    """Chooses the kind of each heartbeat to one shard. Times are local monotonic seconds."""

    def __init__(self, *, beat_s: float, lease_s: float) -> None:
        self._beat_s = beat_s
        self._lease_is_long = lease_s >= beat_s * LEASE_BEATS
        self._must_be_full = True
        self._brief = 0
        """How many heartbeats have used plain commands since the heartbeat script last ran."""
        self._last_s = 0.0
        """When the last accepted beat was sent."""
        # These three fields describe the last call that read Redis's clock: when it was sent, when
        # it was answered, and the time that Redis reported.
        self._sent_s = 0.0
        self._received_s = 0.0
        self._now_ms = 0
        self.expiry_s = math.inf
        """When the shard's next lease expires, across all workers."""

    @property
    def lag_s(self) -> float:
        """How far the estimate of Redis's clock may be behind: the last round-trip time."""
        return self._received_s - self._sent_s

    def next(self, now_s: float) -> BeatKind:
        """Returns which kind of heartbeat to send now."""
        if not self._may_be_brief(now_s):
            return BeatKind.FULL
        lease_expires_soon = self.expiry_s - now_s <= self._beat_s
        is_check_due = (self._brief + 1) % CHECK_EVERY == 0
        if lease_expires_soon or is_check_due:
            return BeatKind.CHECK
        return BeatKind.KEEP_ALIVE

    def _may_be_brief(self, now_s: float) -> bool:
        """Returns whether it is safe to send a cheap heartbeat instead of running the script."""
        slack_s = self._beat_s * SLACK_BEATS
        late_s = now_s - self._last_s - self._beat_s
        return (
            self._lease_is_long
            and not self._must_be_full
            and self.lag_s <= slack_s
            and late_s <= slack_s
            and self.expiry_s > now_s
        )

    def redis_ms(self, now_s: float) -> int:
        """Estimates Redis's clock in milliseconds. The estimate is never ahead of Redis."""
        return self._now_ms + math.floor((now_s - self._received_s) * 1000)

    def record_full(self, *, sent_s: float, received_s: float, now_ms: int) -> None:
        """Records a full heartbeat, whose reply gave Redis's time as `now_ms`."""
        self.record_check(sent_s=sent_s, received_s=received_s, now_ms=now_ms)
        self._brief = 0
        self._must_be_full = False

    def record_check(self, *, sent_s: float, received_s: float, now_ms: int) -> None:
        """Records a heartbeat of the kind `CHECK`, and updates the estimate of Redis's clock."""
        self.record_keep_alive(sent_s=sent_s)
        self._sent_s = sent_s
        self._received_s = received_s
        self._now_ms = now_ms

    def record_keep_alive(self, *, sent_s: float) -> None:
        """Records a successful keep-alive heartbeat."""
        self._last_s = sent_s
        self._brief += 1

    def interrupt(self) -> None:
        """Forces the next heartbeat to run the full script, for example after a failure."""
        self._must_be_full = True
