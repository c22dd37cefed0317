"""Elects the leading supervisor in a consensus store, and records the winner in Redis.

A supervisor takes part in the election only while it can reach Redis. The leader resigns in three
cases:

- Its lease in the consensus store has ended.
- It could not record its leadership in Redis for a whole lease duration.
- A shard has rejected its epoch, which happens after a Redis failover.

Each new term needs a new election, and therefore a majority of the store's servers.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from dataclasses import replace
from typing import Final

from coordq.base import clock, metrics
from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.base.durations import format_duration
from coordq.coordination.consensus.election import Election, LeaderLease
from coordq.coordination.consensus.fleet_store import TIMEOUT_S, FleetStore
from coordq.coordination.consensus.majority_guard import MajorityGuard
from coordq.coordination.consensus.open_store import open_store
from coordq.coordination.consensus.prefixed_store import RegisterScope
from coordq.coordination.consensus.store_url import parse_store_url
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.engine.redis_errors import wrong_store
from coordq.errors import CoordqError, SchemaMismatch, StaleEpoch, WrongConsensusStore
from coordq.fleet.supervisor.calls import Leader, LeaderCandidate, get_leader
from coordq.fleet.supervisor.election_mode import ShardEpoch, confirm_leader, register_candidate
from coordq.fleet.supervisor.leader_election import (
    CALL_TIMEOUT_LEASES,
    RENEWALS,
    RETRY_S,
    LeaderCallbacks,
    LeaderElection,
)
from coordq.fleet.supervisor.leader_service import LeadershipTerm

PERIOD_MAX_S: Final = 1.0
"""The longest interval at which the leader records its leadership on each Redis shard.

The record also says which consensus store the fleet uses. If a shard loses its data, this cap
ensures that the record is restored quickly, even if the leader's lease is long.
"""
VOTERS_EVERY_S: Final = 5.0
USAGE_EVERY_S: Final = 60.0
WARN_EVERY_S: Final = 3600.0
_log = logging.getLogger("coordq.consensus")


class StoreElection(LeaderElection):
    """Runs one supervisor's side of the leader election in the consensus store at `url`.

    Raises InvalidInput (invalid-url).
    """

    def __init__(
        self,
        engine: AsyncEngine,
        url: str,
        *,
        candidate: LeaderCandidate,
        callbacks: LeaderCallbacks,
    ) -> None:
        super().__init__(engine, candidate=candidate, callbacks=callbacks)
        self._url = parse_store_url(url)
        self._store = open_store(url)
        self._store_id = ""
        self._fleet = FleetStore(engine, lambda work: work(self._store))
        scope = RegisterScope(self._store, self._fleet.key(""), TIMEOUT_S)
        self._election = Election(
            scope, "supervisors", holder=candidate.name, lease_s=self._lease_s
        )
        self._guard = MajorityGuard(engine, url, name=candidate.name)
        self._period_s = min(self._lease_s / RENEWALS, PERIOD_MAX_S)

    async def run(self) -> None:
        """Takes part in the election until cancelled, and acts as the leader while elected."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._guard.run())
            group.create_task(self._follow_voters())
            group.create_task(self._measure_usage())
            while True:
                try:
                    if (lease := await self._campaign_while_redis_answers()) is not None:
                        await self._lead_with(lease)
                except CoordqError as error:
                    self._cannot_lead(error)
                await self._election.resign()
                await asyncio.sleep(self._period_s if self.problem else RETRY_S)

    async def resign(self) -> None:
        """Lets another supervisor take over the leadership, and disconnects from the store."""
        await super().resign()
        await self._election.resign()
        await self._store.close()

    async def _follow_voters(self) -> None:
        """Watches for added or removed etcd members, to keep the store's URL in Redis current."""
        while True:
            with suppress(CoordqError):  # The election loop already reports the store's errors.
                status = await self._store.status(timeout_s=TIMEOUT_S)
                voters = {voter.address for voter in status.voters if voter.state != "catching-up"}
                if status.has_majority and voters != set(self._url.addresses):
                    self._url = self._url.with_addresses(sorted(voters))
            await asyncio.sleep(VOTERS_EVERY_S)

    async def _measure_usage(self) -> None:
        """Exports etcd's storage usage as metrics. The leader also logs warnings.

        Every supervisor measures the usage, because a full etcd cannot elect a leader.
        """
        usage = None
        measure_at = 0.0
        warn_at = 0.0
        while True:
            if (now := clock.monotonic()) >= measure_at:
                measure_at = now + USAGE_EVERY_S
                usage = await self._store.usage(timeout_s=TIMEOUT_S) or usage
            if usage:
                metrics.STORE_QUOTA_USED.numbers(())[0] = usage.share
                metrics.STORE_UNCOMPACTED.numbers(())[0] = usage.lacks_compaction
                if usage.needs_attention and self.term is not None and now >= warn_at:
                    warn_at = now + WARN_EVERY_S
                    _log.warning("%s", usage)
            await asyncio.sleep(PERIOD_MAX_S)

    async def _ask[T](self, call: Call[T]) -> T | None:
        """Runs a Redis call and returns its reply, or None if the call fails or times out.

        Raises SchemaMismatch, StaleEpoch or WrongConsensusStore.
        """
        try:
            async with asyncio.timeout(max(1.0, self._lease_s * CALL_TIMEOUT_LEASES)):
                reply = await self._engine.run(call)
        except SchemaMismatch, StaleEpoch, WrongConsensusStore:
            raise
        except (CoordqError, TimeoutError) as error:
            if call.shard == 0:
                self._outage.failed(error)
            self._engine.last_outage.note_renewal_error(error)
            return None
        if call.shard == 0:
            self._answered_at = clock.monotonic()
            self._outage.answered()
        return reply

    # -- Campaigning for leadership as a stand-by --------------------------------------------------

    async def _campaign_while_redis_answers(self) -> LeaderLease | None:
        shards = await self._register()
        if not shards:
            return None
        campaign = BackgroundTasks.start_awaited(self._win(shards))
        watch = BackgroundTasks.start_awaited(self._watch_redis())
        try:
            await asyncio.wait((campaign, watch), return_when=asyncio.FIRST_COMPLETED)
            return campaign.result() if campaign.done() else watch.result()
        finally:
            await cancel_and_wait(campaign, watch)

    async def _register(self) -> list[ShardEpoch]:
        """Registers this supervisor as an election candidate on all shards.

        Returns the replies of the shards that answered, or [] if shard 0 did not.
        """
        candidate = self._candidate_now()
        shards = range(self._engine.shards)
        replies = await asyncio.gather(
            *(self._ask(register_candidate(n, candidate)) for n in shards)
        )
        return [shard for shard in replies if shard] if replies[0] else []

    async def _win(self, shards: list[ShardEpoch]) -> LeaderLease:
        self._store_id = await self._fleet.read_id(create=True)
        for shard in shards:
            if shard.store_id not in ("", self._store_id):
                raise wrong_store(shard.url)
        self.problem = ""
        lease = await self._election.campaign(epoch_floor=max(shard.epoch for shard in shards))
        # Read the store's ID again, in case the store was recreated during the election.
        self._store_id = await self._fleet.read_id(create=True)
        return lease

    async def _watch_redis(self) -> None:
        """Keeps this supervisor registered as a candidate, until Redis stops answering."""
        while True:
            await asyncio.sleep(self._period_s)
            if not await self._register() or (status := await self._ask(get_leader())) is None:
                return
            if status.leader is None or status.leader.name == self._candidate.name:
                self.leader = None
            else:
                self._log_leader(status.leader)

    # -- Holding the leadership --------------------------------------------------------------------

    async def _lead_with(self, lease: LeaderLease) -> None:
        name = self._candidate.name
        settings = self._candidate.settings
        term = LeadershipTerm(self._engine, name=name, epoch=lease.epoch, store=self._fleet)
        self.leader = Leader(name, lease.epoch, self._candidate.lease_ms, clock.now_ms(), settings)
        confirmed = [asyncio.Event() for _ in range(term.shards)]
        await self._run_term(
            term,
            self._end_with_lease(term),
            self._begin_when_confirmed(term, confirmed),
            *(self._keep_confirming(term, lease, *shard) for shard in enumerate(confirmed)),
        )
        self.leader = None

    async def _end_with_lease(self, term: LeadershipTerm) -> None:
        await self._election.wait_until_lost()
        term.end("its lease in the consensus store has ended")

    async def _begin_when_confirmed(
        self, term: LeadershipTerm, confirmed: list[asyncio.Event]
    ) -> None:
        """Starts the leader's duties once shard 0 has recorded this supervisor as the leader.

        Also waits for the other shards to record the leader, but for at most one lease duration.
        """
        await confirmed[0].wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(self._lease_s):
                for shard in confirmed:
                    await shard.wait()
        if not term.reason:
            await self._callbacks.begin(term)

    async def _keep_confirming(
        self, term: LeadershipTerm, lease: LeaderLease, shard: int, confirmed: asyncio.Event
    ) -> None:
        confirmed_at = clock.monotonic()
        # Keep recording this supervisor as the leader on the shard. On shard 0, give up and end the
        # term if no attempt has succeeded for a whole lease. On other shards, never give up.
        while shard != 0 or clock.monotonic() - confirmed_at < self._lease_s:
            try:
                is_confirmed = await self._confirm(lease, shard)
            except (StaleEpoch, WrongConsensusStore) as error:
                term.end(f"shard {shard}: {error}")
                return
            if is_confirmed:
                confirmed_at = clock.monotonic()
                confirmed.set()
            await asyncio.sleep(self._period_s if is_confirmed else RETRY_S)
        term.end(f"Redis has not confirmed it for {format_duration(self._lease_s * 1000)}")

    async def _confirm(self, lease: LeaderLease, shard: int) -> bool:
        """Records this supervisor as the leader on a shard, and returns whether that succeeded."""
        registered = await self._ask(register_candidate(shard, self._candidate_now()))
        # After a Redis failover, a former leader must not record itself on the new primary. So
        # check the lease only after learning which server is the primary. `confirm_leader` succeeds
        # only on that same server.
        left_ms = math.floor(lease.remaining_s * 1000)
        if registered is None or not left_ms:
            return False
        call = confirm_leader(
            shard,
            replace(self._candidate, lease_ms=left_ms),
            epoch=lease.epoch,
            server=registered.server,
            store_id=self._store_id,
            url=self._url.shown,
        )
        return bool(await self._ask(call))
