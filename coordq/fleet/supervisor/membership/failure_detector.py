"""The leader's failure detector, which derives each worker's health from its heartbeats.

The detector has no clock and does no I/O. In each round, `WorkerMonitor` passes a `FleetSnapshot`
to `update`, stores `changes()` in Redis, and passes the replies to `confirm`. The next leader
resumes from the stored member list. All times come from the Redis clock, so clock skew has no
effect.

A silent worker goes from healthy to suspect, and then to dead or partitioned. Heartbeats alone
decide whether and when a worker is unreachable. Gossip only refines the cause: the worker crashed,
is alive but cut off from Redis, or disappeared with its zone.

The fleet is *complete* when a majority of workers is reachable and no zone is partitioned. A *gap*
is a period in which the leader could not observe the fleet (see `leader_pause.py`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from coordq.base.durations import format_duration
from coordq.engine.codes import CLOCK
from coordq.fleet.supervisor.calls import LeaderEvent
from coordq.fleet.supervisor.membership import event_texts
from coordq.fleet.supervisor.membership.failure_classification import (
    MISSED_BEATS,
    FailureClassification,
    classify,
)
from coordq.fleet.supervisor.membership.gossip_view import GossipView
from coordq.fleet.supervisor.membership.leader_pause import NO_GAP, ObservationGap, classify_gap
from coordq.fleet.supervisor.membership.member_list import (
    FleetSnapshot,
    Member,
    MemberChange,
    WorkerHealth,
    new_member,
)
from coordq.fleet.supervisor.membership.partition import DetectorState, Partition
from coordq.fleet.supervisor.membership.phi_accrual import DEFAULT_BEAT_MS
from coordq.fleet.supervisor.membership.quorum import OnMinority, QuorumStatus, must_stop
from coordq.fleet.supervisor.membership.tracked_workers import TrackedWorker, TrackedWorkers
from coordq.work.tasks.queues.worker_info import WorkerInfo

if TYPE_CHECKING:
    from coordq.coordination.gossip.model import GossipEvent


FORGET_AFTER_MS: Final = 60_000
"""How long a crashed worker stays in the member list before it is removed automatically."""
FORGET_SILENT_AFTER_MS: Final = 600_000
"""How long a worker that went silent together with its zone stays a member."""
REPLICA_MARGIN_MS: Final = 3000
"""How long after the loss of a Redis replica a worker's heartbeat still proves nothing.

A partition may cut off a replica first, and a worker a moment later. Only a heartbeat after this
margin proves that the worker is on the same side as the Redis primary.
"""
_JUDGED_BY_GOSSIP: Final = (WorkerHealth.CUT_OFF, WorkerHealth.DEAD)


@dataclass(slots=True)
class DetectorResult:
    """The events and conclusions of one round of failure detection."""

    events: list[LeaderEvent] = field(default_factory=list)
    info_needed: set[str] = field(default_factory=set)
    """The workers whose status must be fetched from Redis.

    These workers are new, have become suspect, or have returned from a partition.
    """
    new_partitions: list[Partition] = field(default_factory=list)
    healed_partitions: list[Partition] = field(default_factory=list)
    quorum: QuorumStatus = field(default_factory=lambda: QuorumStatus(0, 0))
    complete: bool = False
    """Whether a majority of the workers is reachable and no zone is cut off."""
    members_changed: bool = False
    """Whether another process changed the member list. If so, call `load_members` and retry."""

    def remove_events_about(self, name: str) -> None:
        """Removes the events about a worker or zone.

        The list is changed in place, because `WorkerMonitor` holds a reference to it.
        """
        self.events[:] = [
            (kind, subject, detail) for kind, subject, detail in self.events if subject != name
        ]


class FailureDetector:
    """Tracks the health of all workers during one leader's term."""

    def __init__(
        self,
        *,
        name: str = "supervisor",
        zone: str = "",
        on_minority: OnMinority = "auto",
    ) -> None:
        self.workers = TrackedWorkers()
        self.state = DetectorState()
        self._gossip = GossipView()
        self._name = name
        self._zone = zone
        self._on_minority = on_minority
        self._unknown_workers: dict[str, int] = {}
        """The last heartbeat time of each worker whose status was requested but not received."""
        self._other_server = False
        self._replicas: tuple[int, ...] = ()
        self._replicas_changed_ms = 0

    # -- Loading the stored membership state -------------------------------------------------------

    def load_members(self, members: Mapping[str, Member], names: Iterable[str]) -> None:
        """Loads the stored members. `names` lists all entries, including malformed entries."""
        for name in self.workers.load(members, names):
            self._remove_from_partitions(name)

    def set_server(self, run_id: str) -> None:
        """Records the Redis server's run ID, to detect restarts and failovers."""
        self._other_server = bool(self.state.server) and self.state.server != run_id
        self.state.server = run_id

    def set_replicas(self, replicas: tuple[int, ...], now_ms: int) -> None:
        """Records the current number of live replicas of each Redis primary."""
        if replicas != self._replicas:
            self._replicas = replicas
            self._replicas_changed_ms = now_ms
        if len(replicas) != len(self.state.replicas) or not any(self.state.replicas):
            # There is no usable baseline for detecting lost replicas yet, so set it now. Normally
            # the baseline is updated only while the fleet is healthy, but that may never happen.
            self.state.replicas = replicas

    @property
    def replicas_missing(self) -> bool:
        """Whether a Redis primary has fewer replicas than the baseline in `state.replicas`."""
        counts = zip(self._replicas, self.state.replicas, strict=False)
        return any(now < before for now, before in counts)

    # -- One round of failure detection ------------------------------------------------------------

    def update(
        self, snapshot: FleetSnapshot, *, ours: bool = True, gossip: Iterable[GossipEvent] = ()
    ) -> DetectorResult:
        """Runs one round of failure detection on a snapshot of the heartbeats.

        Args:
            ours: Whether this supervisor took the previous snapshot.
            gossip: The gossip events that this supervisor has received since the last call.
        """
        self._gossip.update(gossip, snapshot.now_ms)
        result = DetectorResult()
        if snapshot.member_count != self.workers.stored:
            result.members_changed = True
            return result
        snapshot = self._clamp_future_times(snapshot)
        gap = self._classify_gap(snapshot, ours=ours)
        result.events += event_texts.observation_gap(
            gap, leader=self._name, reachable=len(self.workers.reachable)
        )
        self._read_heartbeats(snapshot, gap, result)
        self._reset_silences(snapshot.now_ms, gap)
        self._remove_stopped(snapshot, result)
        self._judge_silences(snapshot.now_ms, result)
        self._apply_gossip(snapshot.now_ms, result)
        self._heal_partitions(snapshot.now_ms, result)
        self._forget_silent(snapshot.now_ms, result)
        self._update_read_only(snapshot, result)
        return result

    def _clamp_future_times(self, snapshot: FleetSnapshot) -> FleetSnapshot:
        """Clamps future timestamps to now, so that a backward clock step cannot hide failures."""
        now_ms = snapshot.now_ms
        future_ms = now_ms + CLOCK.STEP_MIN_MS
        for worker in self.workers.members.values():
            if max(worker.last_seen_ms, worker.silence_from_ms) > future_ms:
                worker.last_seen_ms = worker.silence_from_ms = now_ms
                worker.judge_from_ms = now_ms + worker.member.lease_ms
        ahead = {name: now_ms for name, at_ms in snapshot.beats.items() if at_ms > future_ms}
        return replace(snapshot, beats={**snapshot.beats, **ahead}) if ahead else snapshot

    def _classify_gap(self, snapshot: FleetSnapshot, *, ours: bool) -> ObservationGap:
        """Determines whether and why heartbeat monitoring was interrupted before this snapshot."""
        reachable = self.workers.reachable
        if not reachable:
            return NO_GAP
        gap = classify_gap(
            snapshot.now_ms,
            snapshot.last_read_ms,
            [
                (snapshot.beats.get(worker.member.name, 0), worker.heartbeats.beat_ms)
                for worker in reachable
            ],
            ours=ours,
            grace=snapshot.grace_ms > 0,
            other_server=self._other_server,
        )
        self._other_server = False
        return gap

    def _reset_silences(self, now_ms: int, gap: ObservationGap) -> None:
        """Extends all workers' timeouts after a period in which the leader could not see them."""
        for worker in self.workers.members.values():
            if gap.doubtful:
                worker.judge_from_ms = max(
                    worker.judge_from_ms, now_ms + int(worker.heartbeats.beat_ms)
                )
            if gap.resets_silence:
                worker.silence_from_ms = now_ms
            if gap.kind == "outage":
                worker.judge_from_ms = now_ms + worker.member.lease_ms

    # -- Processing worker heartbeats --------------------------------------------------------------

    def _read_heartbeats(
        self, snapshot: FleetSnapshot, gap: ObservationGap, result: DetectorResult
    ) -> None:
        """Handles the heartbeats that are new, and reports the workers that have joined."""
        new: list[tuple[Member, str]] = []
        for name, last_seen_ms in snapshot.beats.items():
            worker = self.workers.members.get(name)
            if worker is None or not worker.member.health.reachable:
                self._on_unknown_heartbeat(name, last_seen_ms, snapshot, new, result)
            elif last_seen_ms > worker.last_seen_ms:
                self._on_heartbeat(worker, last_seen_ms, snapshot.now_ms, gap, result)
        for name, info in snapshot.worker_infos.items():
            self._update_lost_claims(name, info)
        result.events += event_texts.joined(new, known=len(self.workers.members))

    def _on_unknown_heartbeat(
        self,
        name: str,
        last_seen_ms: int,
        snapshot: FleetSnapshot,
        new: list[tuple[Member, str]],
        result: DetectorResult,
    ) -> None:
        """Handles a heartbeat from a worker that is new or was considered unreachable."""
        before = self.workers.members.get(name)
        if before is not None and last_seen_ms <= before.last_seen_ms:
            # Ignore this heartbeat, which was sent before the worker failed. Redis keeps listing a
            # worker's last heartbeat until the leader has stored the failure.
            return
        info = snapshot.worker_infos.get(name)
        if info is None:
            # We have a heartbeat but no status for this worker, so request the status. Do so only
            # once per heartbeat. A dead worker may have no status at all, and its last heartbeat
            # stays listed for a day, so we would otherwise keep asking all day.
            if self._unknown_workers.get(name) != last_seen_ms:
                self._unknown_workers[name] = last_seen_ms
                result.info_needed.add(name)
            return
        self._unknown_workers.pop(name, None)
        member = new_member(name, info, now_ms=snapshot.now_ms, last_beat_ms=last_seen_ms)
        if before is not None:
            self._on_rejoin(before, member, snapshot.now_ms, result)
            return
        replaced = self._replaced_by(member)
        self.workers.add(member)
        new.append((member, replaced))

    def _replaced_by(self, member: Member) -> str:
        """Removes the dead worker that `member` replaces, and returns the dead worker's name.

        Returns "" if `member` does not replace a dead worker.
        """
        for name, worker in self.workers.members.items():
            is_dead = worker.member.health is WorkerHealth.DEAD
            if is_dead and worker.member.restart_key == member.restart_key:
                self._remove(name)
                return name
        return ""

    def _on_rejoin(
        self, worker: TrackedWorker, member: Member, now_ms: int, result: DetectorResult
    ) -> None:
        """Makes an unreachable worker reachable again, with new heartbeat statistics."""
        result.events.append(event_texts.rejoined(worker.member, now_ms))
        if worker.member.health is WorkerHealth.DEAD and worker.flap_damper.recover(now_ms):
            result.events.append(event_texts.flapping(worker, now_ms))
        for partition in self.state.partitions.values():
            partition.mark_returned(member.name, now_ms)
        fresh = TrackedWorker(replace(member, joined_ms=worker.member.joined_ms))
        fresh.flap_damper = worker.flap_damper
        self.workers.put(fresh, fresh.health_while_beating, now_ms)

    def _on_heartbeat(
        self,
        worker: TrackedWorker,
        last_seen_ms: int,
        now_ms: int,
        gap: ObservationGap,
        result: DetectorResult,
    ) -> None:
        """Records a reachable worker's heartbeat, which ends a suspicion."""
        silence_ms = last_seen_ms - worker.last_seen_ms
        worker.last_seen_ms = last_seen_ms
        if gap.kind == "none":
            worker.heartbeats.record(silence_ms)
        if worker.member.health is WorkerHealth.SUSPECT:
            began = worker.flap_damper.recover(now_ms)
            self.workers.put(worker, worker.health_while_beating, now_ms)
            if began:
                result.events.append(event_texts.flapping(worker, now_ms))
            elif not worker.flap_damper.flapping:
                detail = f"heartbeats again after {format_duration(silence_ms)}"
                result.events.append(("worker-healthy", worker.member.name, detail))
        elif worker.flap_damper.calm(now_ms):
            self.workers.put(worker, WorkerHealth.HEALTHY, now_ms)
            result.events.append(("worker-healthy", worker.member.name, "stable again"))

    def _update_lost_claims(self, name: str, info: WorkerInfo) -> None:
        """Records how many claims a worker has lost."""
        worker = self.workers.members.get(name)
        if worker is not None and worker.member.lost_claims != info.lost:
            worker.member = replace(worker.member, lost_claims=info.lost)
        for partition in self.state.partitions.values():
            partition.set_lost_claims(name, info.lost)

    # -- Handling workers that miss heartbeats -----------------------------------------------------

    def _remove_stopped(self, snapshot: FleetSnapshot, result: DetectorResult) -> None:
        """Removes workers that have shut down: they are not in the list of heartbeats any more."""
        beating = snapshot.beats.keys()
        gone = [
            worker.member for worker in self.workers.reachable if worker.member.name not in beating
        ]
        for member in gone:
            self._remove(member.name)
        remain = len(self.workers.members)
        result.events += event_texts.left(gone, remain=remain, now_ms=snapshot.now_ms)

    def _judge_silences(self, now_ms: int, result: DetectorResult) -> None:
        """Marks workers as suspected or dead, depending on how long they have sent no heartbeat."""
        any_is_dead = False
        for worker in self.workers.members.values():
            member = worker.member
            silence_ms = worker.silence_ms(now_ms)
            if silence_ms < worker.heartbeats.suspect_ms or not member.health.reachable:
                continue
            # A new worker must be stored as a member before it can be suspected.
            if now_ms < worker.judge_from_ms or self.workers.is_new(member.name):
                continue
            suspect_ms, dead_ms = worker.limits
            if silence_ms >= dead_ms:
                any_is_dead = True
            if silence_ms >= suspect_ms and member.health is not WorkerHealth.SUSPECT:
                self._suspect(worker, now_ms, result)
        if any_is_dead:
            self._declare_dead(now_ms, result)

    def _suspect(self, worker: TrackedWorker, now_ms: int, result: DetectorResult) -> None:
        result.info_needed.add(worker.member.name)
        if not worker.flap_damper.flapping:
            result.events.append(event_texts.suspect(worker, now_ms))
        self.workers.put(worker, WorkerHealth.SUSPECT, now_ms)

    def _declare_dead(self, now_ms: int, result: DetectorResult) -> None:
        """Classifies the silent workers as crashed or partitioned, and updates their health."""
        reachable = self.workers.reachable
        population = Counter(worker.member.zone for worker in reachable)
        silent = [
            worker.to_silent_worker(now_ms)
            for worker in reachable
            if now_ms >= worker.judge_from_ms
            and not self.workers.is_new(worker.member.name)
            and worker.silence_ms(now_ms) >= MISSED_BEATS * worker.heartbeats.beat_ms
        ]
        zones = self.state.partitions
        for finding in classify(silent, population, partitioned_zones=zones, own_zone=self._zone):
            self._apply(finding, now_ms, result)

    def _apply(self, finding: FailureClassification, now_ms: int, result: DetectorResult) -> None:
        """Marks the classified workers as dead or partitioned, and adds the events."""
        members = [self.workers.members[name] for name in finding.members]
        health = WorkerHealth.DEAD if finding.kind == "crash" else WorkerHealth.PARTITIONED
        for worker in members:
            worker.member = replace(worker.member, last_beat_ms=worker.last_seen_ms)
            self.workers.put(worker, health, now_ms, verb="dead")
        evidence = finding.evidence + self._gossip.evidence(finding.members)
        finding = replace(finding, evidence=evidence)
        # Gossip may show that the silent worker is still alive. If so, add no crash event below.
        # `_apply_gossip` reports the worker as cut off from Redis instead.
        alive = self._is_cut_off(members[0], now_ms)
        if finding.kind == "crash":
            if not alive:
                result.events.append(event_texts.crashed(finding))
            return
        partition = self.state.partitions.get(finding.zone)
        if partition is None:
            since_ms = min(worker.last_seen_ms for worker in members)
            partition = Partition(finding.zone, since_ms, missing=set(), lost_claims_before={})
            self.state.partitions[finding.zone] = partition
            result.new_partitions.append(partition)
            result.events.append(("partition-detected", finding.zone, finding.evidence))
        elif not alive:
            result.events.append(("worker-dead", finding.members[0], finding.evidence))
        for worker in members:
            partition.add_worker(worker.member)

    # -- Using gossip reports about workers --------------------------------------------------------

    def _is_cut_off(self, worker: TrackedWorker, now_ms: int) -> bool:
        return self._gossip.is_cut_off(worker.member.name, now_ms - worker.last_seen_ms)

    def _apply_gossip(self, now_ms: int, result: DetectorResult) -> None:
        """Uses gossip to decide whether each unreachable worker is dead or cut off from Redis."""
        silent = [
            worker for worker in self.workers.members.values() if not worker.member.health.reachable
        ]
        alive_by_zone = Counter(
            worker.member.zone
            for worker in silent
            if worker.member.health is WorkerHealth.CUT_OFF
            and self._gossip.is_alive(worker.member.name)
        )
        # Find the zones in which gossip suspects or has lost a worker. Other workers in such a zone
        # may look alive only because gossip has not probed them yet.
        failing_zones = {
            worker.member.zone for worker in silent if self._gossip.is_missed(worker.member.name)
        }
        for worker in silent:
            member = worker.member
            if member.health is not WorkerHealth.CUT_OFF and self._is_cut_off(worker, now_ms):
                doubtful = member.zone in failing_zones and self._is_in_partition(member)
                if doubtful and not self._gossip.reports_cut_off(member.name):
                    continue
                self.workers.put(worker, WorkerHealth.CUT_OFF, now_ms)
                result.events.append(event_texts.cut_off(member, now_ms))
            elif member.health is not WorkerHealth.DEAD and self._gossip.is_lost(member.name):
                self._on_lost_by_gossip(worker, alive_by_zone[member.zone], now_ms, result)

    def _on_lost_by_gossip(
        self, worker: TrackedWorker, alive_in_zone: int, now_ms: int, result: DetectorResult
    ) -> None:
        """Handles a worker that is unreachable through both Redis and gossip.

        The worker normally counts as crashed. It counts as partitioned if its zone is cut off and
        gossip reaches none of the zone's other missing workers either.
        """
        member = worker.member
        gossip_should_hear_it = alive_in_zone > 0 and self._gossip.knows(member.name)
        if member.health is WorkerHealth.PARTITIONED and not gossip_should_hear_it:
            return
        if self._is_in_partition(member) and not alive_in_zone:
            self.workers.put(worker, WorkerHealth.PARTITIONED, now_ms)
            return
        self.workers.put(worker, WorkerHealth.DEAD, now_ms)
        result.events.append(event_texts.lost_by_gossip(member, alive_in_zone=alive_in_zone))

    def _is_in_partition(self, member: Member) -> bool:
        partition = self.state.partitions.get(member.zone)
        return partition is not None and member.name in partition.missing

    # -- Healing partitions and forgetting silent workers ------------------------------------------

    def _heal_partitions(self, now_ms: int, result: DetectorResult) -> None:
        """Ends healed partitions, and marks workers that did not return with their zone as dead."""
        for partition in list(self.state.partitions.values()):
            beat_ms = self._longest_interval_ms(partition)
            result.info_needed |= set(partition.returned)
            for name in sorted(partition.stragglers(now_ms, beat_ms=beat_ms)):
                partition.mark_crashed(name)
                if self.workers.members[name].member.health in _JUDGED_BY_GOSSIP:
                    continue
                self.workers.put(self.workers.members[name], WorkerHealth.DEAD, now_ms)
                result.events.append(event_texts.straggler(name, partition.zone))
            if partition.settled(now_ms, beat_ms=beat_ms):
                del self.state.partitions[partition.zone]
                result.healed_partitions.append(partition)

    def _longest_interval_ms(self, partition: Partition) -> int:
        members = self.workers.members
        names = [name for name in (*partition.missing, *partition.returned) if name in members]
        return max((members[name].member.beat_ms for name in names), default=DEFAULT_BEAT_MS)

    def _forget_silent(self, now_ms: int, result: DetectorResult) -> None:
        """Removes the members that have been unreachable for long enough."""
        if self.replicas_missing:
            # Remove no workers while Redis replicas are missing. The unreachable workers may be
            # alive beyond a partition, using a replica that was promoted. If we removed them from
            # the member list, the workers on this side could wrongly count as a majority.
            return
        for name, worker in list(self.workers.members.items()):
            if self._can_forget(worker, now_ms):
                self._remove(name)
                result.events.append(event_texts.forgotten(worker.member, now_ms))

    def _can_forget(self, worker: TrackedWorker, now_ms: int) -> bool:
        member = worker.member
        if member.health.reachable or now_ms - member.since_ms < FORGET_AFTER_MS:
            return False
        if member.health is WorkerHealth.DEAD and not self._is_in_partition(member):
            return True
        if self._gossip.is_alive(member.name):
            return False
        return now_ms - worker.last_seen_ms >= FORGET_SILENT_AFTER_MS

    # -- The fleet's read-only mode ----------------------------------------------------------------

    def _remember_replicas(self) -> None:
        """Records the current replica counts as the baseline for detecting lost replicas.

        This is called while most workers are reachable and no zone is partitioned.
        """
        if self.replicas_missing:
            # Replicas have gone missing, perhaps in a partition that also cut off workers. Those
            # workers would still look reachable at first. So accept the lower replica count as
            # normal only after every reachable worker has sent a new heartbeat.
            proof_ms = self._replicas_changed_ms + REPLICA_MARGIN_MS
            if any(worker.last_seen_ms < proof_ms for worker in self.workers.reachable):
                return
        self.state.replicas = self._replicas

    def _update_read_only(self, snapshot: FleetSnapshot, result: DetectorResult) -> None:
        """Decides whether the fleet must be read-only, and adds an event when that changes."""
        members = [worker.member for worker in self.workers.members.values()]
        quorum = quorum_status(members, snapshot.policy.expected_size)
        result.quorum = quorum
        result.complete = not quorum.minority and not self.state.partitions
        if result.complete:
            self._remember_replicas()
        stop = must_stop(quorum, self._on_minority, replicas_missing=self.replicas_missing)
        stop = stop and not snapshot.policy.writable
        if stop is self.state.read_only:
            return
        self.state.read_only = stop
        if stop:
            why = event_texts.minority(quorum, replicas_missing=self.replicas_missing)
            result.events.append(("read-only", "fleet", why))
            return
        if snapshot.policy.writable:
            why = "set by the operator"
        elif quorum.minority and not self.replicas_missing:
            why = "Redis has all its replicas"
        else:
            why = event_texts.reachable(quorum)
        result.events.append(("writable", "fleet", f"tasks are accepted again: {why}"))

    # -- Storing membership changes ----------------------------------------------------------------

    def changes(self) -> list[MemberChange]:
        """Changes of the member list that are not stored yet."""
        return self.workers.changes()

    def confirm(self, answers: Mapping[str, str], result: DetectorResult) -> None:
        """Processes Redis's reply for each worker after the leader has stored `changes()`.

        If Redis reports that a supposedly failed worker is alive, removes the failure from
        `result`.
        """
        alive, unknown = self.workers.confirm(answers)
        for name in alive:
            self._cancel_finding(name, result)
        for name in unknown:
            self._remove_from_partitions(name)

    def _cancel_finding(self, name: str, result: DetectorResult) -> None:
        """Marks a worker as alive again after it was wrongly classified as failed.

        This happens if a heartbeat reaches Redis just before the leader stores the classification.
        """
        worker = self.workers.members[name]
        self.workers.put(worker, worker.health_while_beating, worker.member.since_ms)
        result.remove_events_about(name)
        for partition in list(self.state.partitions.values()):
            partition.remove(name)
            # Drop the partition if it has no workers left. `lost_claims_before` has an entry for
            # each of its workers.
            if not partition.lost_claims_before:
                del self.state.partitions[partition.zone]
                result.new_partitions[:] = [
                    other for other in result.new_partitions if other is not partition
                ]
                result.remove_events_about(partition.zone)

    def _remove(self, name: str) -> None:
        self.workers.remove(name)
        self._remove_from_partitions(name)

    def _remove_from_partitions(self, name: str) -> None:
        for partition in self.state.partitions.values():
            partition.mark_crashed(name)

    # -- The detection interval and the quorum status ----------------------------------------------

    @property
    def pace_ms(self) -> float:
        """The shortest heartbeat interval of all reachable workers."""
        beats = (worker.heartbeats.beat_ms for worker in self.workers.reachable)
        return min(beats, default=DEFAULT_BEAT_MS)


def quorum_status(members: Iterable[Member], expected_size: int) -> QuorumStatus:
    """Returns how much of a fleet is reachable.

    Args:
        expected_size: The fleet size that the operator has set. With 0, the members are counted.
    """
    members = list(members)
    reachable = sum(member.health.reachable for member in members)
    zones = len({member.zone for member in members})
    return QuorumStatus(expected_size or len(members), reachable, zones, expected=expected_size > 0)
