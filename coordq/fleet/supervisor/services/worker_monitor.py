"""The leader service that runs the failure detector and stores its results in Redis.

Results are stored in the member list, from which the next leader resumes. Changes and events are
buffered until Redis accepts them, so the next round makes up for a failed round.

Queue counters are read before and after a partition, to report the work done in between.
"""

from __future__ import annotations

import logging
import socket
from functools import partial
from typing import ClassVar, Final

from coordq.base import clock, metrics
from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.engine import keys, schema
from coordq.engine.call import chunks
from coordq.engine.durability import skip_replica_wait
from coordq.engine.scan import scan_as_list
from coordq.engine.tick import TICK_S
from coordq.errors import RedisUnreachable
from coordq.fleet.supervisor.calls import LeaderEvent, add_leader_events
from coordq.fleet.supervisor.leader_service import LeaderService, LeadershipTerm
from coordq.fleet.supervisor.membership import event_texts
from coordq.fleet.supervisor.membership.failure_detector import DetectorResult, FailureDetector
from coordq.fleet.supervisor.membership.member_list import (
    FleetSnapshot,
    forget_on_shard,
    read_heartbeats,
    read_members,
    set_fleet_policy,
    update_members,
)
from coordq.fleet.supervisor.membership.partition import (
    CounterSnapshot,
    Partition,
    read_detector_state,
)
from coordq.fleet.supervisor.membership.replicas import count_replicas
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.process.gossip import ProcessGossip
from coordq.work.tasks.calls import read_only
from coordq.work.tasks.events.model import read_entry
from coordq.work.tasks.queues.stats import read_queues

PERIOD_S: Final = 0.5
"""The time between two failure detection rounds.

It is capped at a quarter of the shortest heartbeat interval. While all workers are on time, rounds
may run only once a second (see `_may_wait_for_tick`).
"""
ROUNDS_PER_BEAT: Final = 4
ON_TIME_BEATS: Final = 1.25
"""A worker is late after this many heartbeat intervals of silence."""
CPU_SHARE: Final = 0.05
"""The maximum fraction of a CPU core that the monitor uses.

To stay below it, the monitor checks a very large fleet less often.
"""
AT_ONCE: Final = 500
"""The maximum number of worker statuses that are fetched in one round."""
CHANGES_PAGE: Final = 100
SERVER_S: Final = 30.0
"""How often the monitor checks for a Redis restart or failover.

It also checks whenever the heartbeats have not been read for GAP_MS.
"""
REPLICAS_S: Final = 0.9
"""How often Redis replicas are counted.

The monitor normally runs once a second. This interval is slightly shorter, so that the count is due
every time.
"""
SLOW_COUNT_S: Final = 0.2
"""If counting the Redis replicas takes longer than this, they are counted less often.

A slow count delays failure detection.
"""
SLOW_REPLICAS_S: Final = 4.0
"""How long to wait before counting replicas again if a count took longer than SLOW_COUNT_S."""
GAP_MS: Final = 1500
AGAIN_S: Final = 0.01
RETRY_S: Final = 0.2

PAGE: Final = 1000

_LOG_LEVELS: Final = {
    **dict.fromkeys(("worker-dead", "worker-cut-off", "worker-flapping"), logging.WARNING),
    **dict.fromkeys(("partition-detected", "read-only"), logging.WARNING),
    **dict.fromkeys(("worker-rejoined", "partition-healed", "writable"), logging.INFO),
}
"""The log levels of failure and recovery events. Other events are logged at DEBUG."""

_log = logging.getLogger("coordq.supervisor")


class WorkerMonitor(LeaderService):
    """Reads all heartbeats, and stores the resulting health changes and events."""

    name: ClassVar[str] = "worker-monitor"

    def __init__(
        self, settings: SupervisorSettings, *, gossip: ProcessGossip | None = None
    ) -> None:
        super().__init__()
        self._gossip = gossip
        self._on_minority = settings.on_minority
        if settings.consensus and settings.on_minority == "auto":
            # Ignore the number of reachable workers, so that only the consensus store's quorum
            # decides whether the fleet is read-only. If both counted, a partition with most workers
            # on one side and most store servers on the other would make both sides read-only.
            self._on_minority = "continue"
        self._zone = settings.zone or socket.gethostname()
        self._detector: FailureDetector | None = None
        self._saved_state = ""
        """The detector state that was last stored in Redis."""
        self._own_ms = 0
        """When this supervisor last read the heartbeats, by the Redis clock.

        The value is kept across leadership terms.
        """
        self._wanted: set[str] = set()
        """The workers whose status must be fetched in the next round."""
        self._events: list[LeaderEvent] = []
        """The events that have not been written to Redis yet."""
        self._healed: list[Partition] = []
        self._server_at = self._stopped_at = float("-inf")
        self._count_replicas_at = float("-inf")

    def reset(self, term: LeadershipTerm) -> None:
        """Discards the in-memory state when a new leadership term begins.

        Another leader may have changed the member list in Redis since this supervisor last led.
        """
        self._detector = None
        self._wanted.clear()
        self._events = []
        self._healed.clear()
        self._server_at = self._stopped_at = float("-inf")

    async def run_once(self, term: LeadershipTerm) -> float:
        """Runs one round of failure detection."""
        # Do not wait for Redis replicas to acknowledge writes. Failure detection must keep working
        # when the replicas are cut off.
        with skip_replica_wait():
            return await self._check_workers(term)

    async def _check_workers(self, term: LeadershipTerm) -> float:
        # Time this check, because an expensive check is followed by a longer pause. Use CPU time,
        # so that one slow Redis reply does not cause a long pause.
        began = clock.thread_time()
        detector = self._detector or await self._restore_detector(term)
        wanted = sorted(self._wanted)[:AT_ONCE]
        seen_ms = 0 if self._detector is None else self._own_ms
        # Start counting replicas now, so that it shares a request with the heartbeat read.
        counting = BackgroundTasks.start_awaited(self._count_replicas(term))
        try:
            snapshot = await term.run(
                read_heartbeats(term.epoch, last_read_ms=seen_ms, wanted=wanted)
            )
            replicas = await counting
        except RedisUnreachable:
            self.counts["unanswered"] += 1
            self._count_replicas_at = float("-inf")
            # Retry soon, to read the heartbeats as soon as Redis is back. At that moment they are
            # all stale, which shows that Redis was down. Once the workers have sent new heartbeats,
            # the outage could be mistaken for a pause of this leader.
            return RETRY_S
        finally:
            await cancel_and_wait(counting)
        if replicas is not None:
            detector.set_replicas(replicas, snapshot.now_ms)
        await self._ask_server(term, detector, snapshot)
        gossip_events = (
            self._gossip.events(from_start=self._detector is None) if self._gossip else []
        )
        last_read_was_ours = 0 < snapshot.last_read_ms <= self._own_ms
        result = detector.update(snapshot, ours=last_read_was_ours, gossip=gossip_events)
        if result.members_changed:
            await self._read_members(term, detector)
            return AGAIN_S
        self._detector = detector
        self._own_ms = snapshot.now_ms
        self._wanted = (self._wanted - set(wanted)) | result.info_needed
        await self._apply(term, detector, snapshot, result)
        busy_s = clock.thread_time() - began
        period_s = min(PERIOD_S, detector.pace_ms / 1000 / ROUNDS_PER_BEAT)
        if result.complete and self._may_wait_for_tick(detector, snapshot.now_ms):
            period_s = TICK_S
        return max(period_s, busy_s / CPU_SHARE)

    def _may_wait_for_tick(self, detector: FailureDetector, now_ms: int) -> bool:
        """Returns whether failure detection can safely slow down to one check per second.

        This is safe if no worker could become suspected before the next check. A worker is
        suspected only after at least two heartbeat intervals of silence. With gossip enabled, the
        result is always False, because gossip can report a failure at any time.
        """
        has_gossip = self._gossip is not None and bool(self._gossip.info)
        if has_gossip or self._wanted or detector.pace_ms < 2 * TICK_S * 1000:
            return False
        return all(
            now_ms - worker.last_seen_ms <= ON_TIME_BEATS * worker.heartbeats.beat_ms
            for worker in detector.workers.reachable
        )

    # -- Loading the stored membership state -------------------------------------------------------

    async def _restore_detector(self, term: LeadershipTerm) -> FailureDetector:
        detector = FailureDetector(name=term.name, zone=self._zone, on_minority=self._on_minority)
        self._saved_state = await self._read_members(term, detector)
        detector.state = read_detector_state(self._saved_state)
        return detector

    async def _read_members(self, term: LeadershipTerm, detector: FailureDetector) -> str:
        """Loads the member list, and returns the detector state that was stored with the list."""
        key = keys.member_list(keys.root(term.engine.namespace, 0))
        stored = read_members(await scan_as_list(term.engine, 0, "HSCAN", key))
        detector.load_members(stored.members, stored.names)
        return stored.detector_state

    async def _ask_server(
        self, term: LeadershipTerm, detector: FailureDetector, snapshot: FleetSnapshot
    ) -> None:
        """Reads the Redis `run_id` to detect a restart or failover.

        This happens every SERVER_S, and whenever the heartbeats have not been read for GAP_MS.
        """
        after_gap = snapshot.now_ms - snapshot.last_read_ms > GAP_MS
        if not after_gap and clock.monotonic() - self._server_at < SERVER_S:
            return
        facts = schema.read_info(await term.engine.execute_if_allowed(0, "INFO"))
        detector.set_server(facts.get("run_id", ""))
        self._server_at = clock.monotonic()

    async def _count_replicas(self, term: LeadershipTerm) -> tuple[int, ...] | None:
        """Returns how many replicas there are, or None if no count is due."""
        began = clock.monotonic()
        # Skip the count if the replicas were counted recently. A new leader (`_detector` is None)
        # always counts, because it needs the result to decide on read-only mode.
        if self._detector is not None and began < self._count_replicas_at:
            return None
        replicas = await count_replicas(term.engine)
        was_slow = clock.monotonic() - began > SLOW_COUNT_S
        self._count_replicas_at = began + (SLOW_REPLICAS_S if was_slow else REPLICAS_S)
        return replicas

    # -- Applying the results of failure detection -------------------------------------------------

    async def _apply(
        self,
        term: LeadershipTerm,
        detector: FailureDetector,
        snapshot: FleetSnapshot,
        result: DetectorResult,
    ) -> None:
        """Stores the results of a failure detection round: members, read-only mode and events."""
        self._events += result.events
        # Give `result` all unwritten events, including those left over from failed rounds. If a
        # worker turns out to be alive, `detector.confirm` can then remove every event about its
        # failure.
        result.events = self._events
        self._healed += result.healed_partitions
        for partition in result.new_partitions:
            partition.counters = await read_counters(term)
        await self._update_members(term, detector, result)
        while self._healed:
            self._events.append(await self._report(term, snapshot, self._healed[0]))
            del self._healed[0]
        if snapshot.policy.writable and result.complete:
            await term.run(set_fleet_policy("writable", 0, epoch=term.epoch))
        await self._apply_read_only(term, detector, result)
        await self._record_events(term)

    @staticmethod
    async def _report(
        term: LeadershipTerm, snapshot: FleetSnapshot, partition: Partition
    ) -> LeaderEvent:
        """Returns the event for a healed partition, and records how long it lasted."""
        counters = await read_counters(term)
        refused = await stale_outcomes_since(term, partition.since_ms)
        lasted_ms = (partition.returned_ms or snapshot.now_ms) - partition.since_ms
        metrics.PARTITION_DURATION.observe(lasted_ms / 1000)
        report = partition.report(snapshot.now_ms, counters=counters, refused=refused)
        return "partition-healed", partition.zone, report

    async def _update_members(
        self, term: LeadershipTerm, detector: FailureDetector, result: DetectorResult
    ) -> None:
        """Stores the detector's changes to the member list.

        Redis rejects marking a worker as dead if the worker has sent a heartbeat in the meantime.
        """
        state = detector.state.dump()
        changes = detector.changes()
        changed_state = state if state != self._saved_state else ""
        if not changes and not changed_state:
            return
        # Make one call even if no member has changed, to store the detector's state.
        pages = list(chunks(changes, CHANGES_PAGE)) or [[]]
        for page in pages:
            answers = await term.run(update_members(term.epoch, page, detector_state=changed_state))
            detector.confirm(answers, result)
            dead = [change.member for change in page if change.verb == "dead"]
            # Remove the dead workers from the other shards too. Each shard is given a time, and
            # keeps a worker whose last heartbeat is newer. The same heartbeat reaches the other
            # shards slightly later than shard 0, so add one heartbeat interval as a margin.
            last_beats = {
                member.name: member.last_beat_ms + member.beat_ms
                for member in dead
                if answers[member.name] == "ok"
            }
            if last_beats:
                for shard in range(1, term.shards):
                    await term.run(forget_on_shard(shard, term.epoch, last_beats))
        self._saved_state = state

    async def _apply_read_only(
        self, term: LeadershipTerm, detector: FailureDetector, result: DetectorResult
    ) -> None:
        """Makes every shard read-only, or writable again, as the detector says."""
        now = clock.monotonic()
        if detector.state.read_only:
            # Renew read-only mode several times per TTL, because the mode expires unless the leader
            # keeps setting it.
            renew_every_s = read_only.TTL_MS / 1000 / ROUNDS_PER_BEAT
            if now - self._stopped_at < renew_every_s:
                return
            reason = event_texts.minority(result.quorum, replicas_missing=detector.replicas_missing)
            set_mode = partial(read_only.set_read_only, by=term.name, reason=reason)
            await term.engine.run_on_shards(set_mode, epoch=term.epoch)
            self._stopped_at = now
        elif any(kind == "writable" for kind, _, _ in self._events):
            await term.engine.run_on_shards(read_only.end_read_only, epoch=term.epoch)
            self._stopped_at = float("-inf")

    async def _record_events(self, term: LeadershipTerm) -> None:
        if not self._events:
            return
        await term.run(add_leader_events(0, term.epoch, self._events))
        for kind, subject, detail in self._events:
            self.counts[kind.replace("-", "_")] += 1
            _log.log(_LOG_LEVELS.get(kind, logging.DEBUG), "%s %s: %s", kind, subject, detail)
        self._events = []


async def read_counters(term: LeadershipTerm) -> CounterSnapshot:
    """Returns the counters of all queues, added up."""
    queues = await read_queues(term.engine)
    return CounterSnapshot(
        enqueued=sum(queue.enqueued for queue in queues),
        succeeded=sum(queue.succeeded for queue in queues),
        reclaimed=sum(queue.reclaimed for queue in queues),
    )


async def stale_outcomes_since(term: LeadershipTerm, since_ms: int) -> int:
    """Counts the task outcomes rejected for a stale fencing token since `since_ms`.

    The count comes from the event streams, so it misses events that were already trimmed.
    """
    amount = 0
    for shard in range(term.shards):
        key = keys.events(keys.root(term.engine.namespace, shard))
        after = str(since_ms)
        while page := await term.engine.execute_text(
            shard, "XRANGE", key, after, "+", "COUNT", PAGE
        ):
            stale = (entry for entry in page if entry[1][1].startswith("stale-outcome "))
            amount += sum(len(list(read_entry(shard, entry))) for entry in stale)
            if len(page) < PAGE:
                break
            after = f"({page[-1][0]}"  # "(" makes the range begin after this id
    return amount
