"""Leader election: acquires the lease, renews it, and steps down before it can expire.

A leader must detect the expiry of its own lease. It measures the lease from just before it sent the
last successful renewal, on a clock that keeps running while the process is suspended. When that
time is up, the leader steps down without asking Redis. If a former leader still writes, the Lua
scripts reject its outdated epoch.

A *campaign* is one request to acquire or renew the lease. A *term* lasts from winning the lease to
losing it, and has an *epoch* that is higher than all earlier epochs. Supervisors that do not lead
are *stand-bys*.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.durations import format_duration
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError, SchemaMismatch, StaleEpoch, WrongConsensusStore
from coordq.fleet.supervisor.calls import (
    ElectionReply,
    Leader,
    LeaderCandidate,
    acquire_leadership,
    publish_epoch,
    release_leadership,
)
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.work.process.redis_outages import OutageLog, last_call

RENEWALS: Final = 4
"""The number of renewals per lease period."""
CALL_TIMEOUT_LEASES: Final = 0.4
"""The timeout of a renewal request, as a fraction of the lease."""
RETRY_S: Final = 0.2
REFUSAL_REPEATS_S: Final = 30.0
"""A "cannot lead" error is not logged again if it repeats within this time."""
LATE_S: Final = 0.02
"""How long after the leader's lease expires the other supervisors try to acquire it."""
REPLY_S: Final = 1.0
"""How long a stand-by supervisor waits for the reply to BLPOP, beyond BLPOP's own timeout.

The reply can be late, because an idle Redis checks those timeouts only every 100 ms.
"""

_log = logging.getLogger("coordq.supervisor")


class LeaderCallbacks(Protocol):
    """Called when a term begins and ends."""

    async def begin(self, term: LeadershipTerm) -> None:
        """Called when a term has begun and every reachable shard knows its epoch."""

    async def end(self, term: LeadershipTerm) -> None:
        """Called when a term has ended."""


class LeaderElection:
    """Runs the lease-based leader election on behalf of one supervisor."""

    def __init__(
        self, engine: AsyncEngine, *, candidate: LeaderCandidate, callbacks: LeaderCallbacks
    ) -> None:
        self.leader: Leader | None = None
        """The leader, as far as this supervisor knows."""
        self.term: LeadershipTerm | None = None
        """This supervisor's current term, or None if it is not the leader."""
        self.problem = ""
        """The code of the error that keeps this supervisor from leading, if any."""
        self._last_refusal = ("", 0.0)
        self._engine = engine
        self._candidate = candidate
        self._callbacks = callbacks
        self._lease_s = candidate.lease_ms / 1000
        self._min_epoch = 0
        """The highest epoch that any shard has seen; a new one must be higher."""
        self._answered_at = clock.monotonic()
        self._outage = OutageLog(_log)

    def silent_s(self) -> float:
        """Returns the seconds since Redis last answered an election request."""
        return clock.monotonic() - self._answered_at

    def is_cut_off(self, *, leases: int = 1) -> bool:
        """Returns whether Redis has not answered for more than `leases` lease periods."""
        return self.silent_s() > leases * self._lease_s + REPLY_S

    async def run(self) -> None:
        """Runs for election until cancelled, and leads while elected."""
        async with await self._engine.dedicated(0) as connection:
            while True:
                asked_at = clock.monotonic()
                reply = await self._campaign(connection)
                if reply is None:
                    await _short_pause()
                elif reply.is_leader:
                    await self._lead(connection, reply.leader, asked_at)
                    await _short_pause()  # Avoid a busy loop if terms keep ending immediately.
                else:
                    await self._stand_by(connection, reply.leader)

    async def resign(self) -> None:
        """Releases the lease so that a stand-by can take over, if Redis is reachable."""
        call = self._engine.run(release_leadership(self._candidate.name))
        if await last_call(call, "could not resign", log=_log):
            _log.info("resigned: another supervisor can lead at once")

    # -- Campaigning for leadership as a stand-by --------------------------------------------------

    async def _campaign(
        self, connection: DedicatedConnection, *, within_s: float | None = None
    ) -> ElectionReply | None:
        """Tries to acquire or renew the lease. Returns None after an error or a timeout."""
        timeout_s = max(1.0, self._lease_s * CALL_TIMEOUT_LEASES) if within_s is None else within_s
        try:
            async with asyncio.timeout(timeout_s):
                reply = await connection.run(
                    acquire_leadership(self._candidate_now(), above_epoch=self._min_epoch)
                )
        except SchemaMismatch:
            # The namespace's layout, such as its shard count, is not what this supervisor expects.
            # Stop, to avoid managing the wrong shards.
            raise
        except WrongConsensusStore as error:
            self._answered_at = clock.monotonic()
            self._cannot_lead(error)
            return None
        except (CoordqError, TimeoutError) as error:
            self._outage.failed(error)
            self._engine.last_outage.note_renewal_error(error)
            return None
        self._answered_at = clock.monotonic()
        self.problem = ""
        self._outage.answered()
        if not reply.is_leader:
            self._min_epoch = max(self._min_epoch, reply.leader.epoch)
            self._log_leader(reply.leader)
        return reply

    def _cannot_lead(self, error: CoordqError) -> None:
        """Records why this supervisor cannot lead, logs the reason once, and ends any term."""
        # Avoid logging the same error every second, for example while etcd is out of space.
        # `self.problem` cannot detect such repeats, because each election attempt clears it. So the
        # last error is also kept in `_last_refusal`.
        last_code, last_refused_s = self._last_refusal
        is_repeated = (
            last_code == error.code and clock.monotonic() - last_refused_s < REFUSAL_REPEATS_S
        )
        if self.problem != error.code and not is_repeated:
            _log.error("cannot lead: %s", error)
        self.problem = error.code
        self._last_refusal = (error.code, clock.monotonic())
        if self.term is not None:
            self.term.end(str(error))

    def _candidate_now(self) -> LeaderCandidate:
        """Returns this supervisor's election candidate, with the current local time added.

        `coordq doctor` uses that time to detect clock skew.
        """
        info = {**self._candidate.info, "clock_ms": clock.now_ms(), "leads": self.term is not None}
        if self.problem:
            info["problem"] = self.problem
        return replace(self._candidate, info=info)

    async def _stand_by(self, connection: DedicatedConnection, leader: Leader) -> None:
        """Waits until the leader resigns, or its lease may have expired."""
        wait_s = min(leader.lease_left_ms / 1000 + LATE_S, self._lease_s)
        key = keys.handover(keys.root(self._engine.namespace, 0))
        try:
            async with asyncio.timeout(wait_s + REPLY_S):
                with skip_replica_wait():
                    await connection.block("BLPOP", key, timeout_s=wait_s)
        except (CoordqError, TimeoutError) as error:
            self._outage.failed(error)
            await _short_pause()

    def _log_leader(self, leader: Leader) -> None:
        """Logs a change of leader, and warns about local settings that differ from the leader's."""
        previous = self.leader
        self.leader = leader
        if previous is not None and previous.epoch == leader.epoch:
            return
        _log.info("stand-by: %s leads with epoch %d", leader.name, leader.epoch)
        for name, our_value in self._candidate.settings.items():
            if name in leader.settings and leader.settings[name] != our_value:
                _log.warning(
                    "the leader's settings apply: %s is %s there, %s here",
                    name,
                    leader.settings[name],
                    our_value,
                )

    # -- Holding the leadership --------------------------------------------------------------------

    async def _lead(self, connection: DedicatedConnection, leader: Leader, asked_at: float) -> None:
        """Leads until the term is over."""
        term = LeadershipTerm(self._engine, name=leader.name, epoch=leader.epoch)
        self.leader = leader
        await self._run_term(term, self._renew(connection, term, asked_at), self._begin(term))

    async def _run_term(self, term: LeadershipTerm, *loops: Coroutine[Any, Any, None]) -> None:
        """Runs the leader's background coroutines until its term ends, and then cancels them."""
        self.term = term
        _log.info("leads with epoch %d", term.epoch)
        tasks = BackgroundTasks(partial(_on_failure, term))
        for loop in loops:
            tasks.start(loop)
        try:
            await term.wait_until_over()
            _log.warning("no longer leads: %s", term.reason)
        finally:
            self.term = None
            self._min_epoch = max(self._min_epoch, term.epoch)
            await tasks.close()
            await self._callbacks.end(term)

    async def _renew(
        self, connection: DedicatedConnection, term: LeadershipTerm, confirmed_at: float
    ) -> None:
        """Renews the lease; ends the term if that is not possible in time."""
        # Keep the current epoch across renewals. A renewal requires an epoch above `_min_epoch`, so
        # set that to one below the current epoch.
        self._min_epoch = term.epoch - 1
        pause_s = self._lease_s / RENEWALS
        while True:
            left_s = confirmed_at + self._lease_s - clock.monotonic()
            jittered_s = pause_s * random.uniform(0.9, 1)
            await asyncio.sleep(min(jittered_s, max(0, left_s)))
            asked_at = clock.monotonic()
            left_s = confirmed_at + self._lease_s - asked_at
            if left_s <= 0:
                break
            timeout_s = min(left_s, self._lease_s * CALL_TIMEOUT_LEASES)
            reply = await self._campaign(connection, within_s=timeout_s)
            if reply is None:
                pause_s = min(RETRY_S, self._lease_s / 10)
            elif reply.is_leader and reply.leader.epoch == term.epoch:
                self.leader = reply.leader
                confirmed_at = asked_at
                pause_s = self._lease_s / RENEWALS
            else:
                leader = reply.leader
                term.end(f"{leader.name} was elected with epoch {leader.epoch}")
                return
        term.end(f"its lease could not be renewed for {format_duration(self._lease_s * 1000)}")

    async def _begin(self, term: LeadershipTerm) -> None:
        """Publishes the new epoch on every shard, then starts the leader's services.

        The services start after at most one lease period, even if a shard has not answered.
        Publishing to that shard continues in the background. This is safe, because a service's
        first write to the shard also publishes the epoch.
        """
        async with asyncio.TaskGroup() as group:
            publications = [
                group.create_task(self._publish_epoch(term, shard)) for shard in range(term.shards)
            ]
            await asyncio.wait(publications, timeout=self._lease_s)
            if not term.reason:
                await self._callbacks.begin(term)

    async def _publish_epoch(self, term: LeadershipTerm, shard: int) -> None:
        """Sends the term's epoch to a shard, retrying until that succeeds.

        Ends the term if the shard has already seen a newer epoch.
        """
        while True:
            try:
                await term.run(publish_epoch(shard, term.epoch))
            except StaleEpoch as error:
                self._min_epoch = max(self._min_epoch, error.epoch)
                term.end(f"shard {shard} has seen epoch {error.epoch}")
                return
            except CoordqError:
                await _short_pause()
            else:
                return


async def _short_pause() -> None:
    await asyncio.sleep(RETRY_S * random.uniform(0.5, 1.5))


def _on_failure(term: LeadershipTerm, error: BaseException) -> None:
    """Ends the term after an unexpected error, so that a broken leader steps down."""
    _log.error("leading failed", exc_info=error)
    term.end(f"{type(error).__name__}: {error}")
