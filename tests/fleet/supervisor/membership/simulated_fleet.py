"""A simulated fleet: workers that send heartbeats, a Redis that keeps them, and a leader.

Only the failure detector is real. Time is a number, so an hour of a thousand workers takes seconds.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from coordq.fleet.supervisor.calls import LeaderEvent
from coordq.fleet.supervisor.membership.failure_detector import DetectorResult, FailureDetector
from coordq.fleet.supervisor.membership.member_list import (
    FleetPolicy,
    FleetSnapshot,
    Member,
)
from coordq.fleet.supervisor.membership.partition import read_detector_state
from coordq.work.tasks.queues.worker_info import WorkerInfo

if TYPE_CHECKING:
    from coordq.coordination.gossip.model import GossipEvent


BEAT_MS = 2000
START_MS = 1_700_000_000_000


@dataclass
class SimulatedWorker:
    """One simulated worker."""

    name: str
    zone: str = "z"
    beat_ms: int = BEAT_MS
    jitter: float = 0.02
    """Each interval varies by up to this share."""
    clock_factor: float = 1.0
    """How long a second of its clock lasts, in seconds."""
    incarnation: int = 1
    lost: int = 0
    next_ms: float = 0
    beating: bool = True

    @property
    def lease_ms(self) -> int:
        return 5 * self.beat_ms

    def info(self) -> WorkerInfo:
        return WorkerInfo(
            zone=self.zone,
            beat_ms=self.beat_ms,
            lease_ms=self.lease_ms,
            incarnation=self.incarnation,
            lost=self.lost,
        )


@dataclass
class SimulatedFleet:
    """A fleet, its Redis and its leader."""

    detector: FailureDetector = field(default_factory=FailureDetector)
    seed: int = 1
    now_ms: int = START_MS
    workers: dict[str, SimulatedWorker] = field(default_factory=dict)
    beats: dict[str, int] = field(default_factory=dict)
    """The last heartbeats, as Redis keeps them."""
    members: dict[str, Member] = field(default_factory=dict)
    events: list[LeaderEvent] = field(default_factory=list)
    policy: FleetPolicy = field(default_factory=FleetPolicy)
    found: DetectorResult = field(default_factory=DetectorResult)
    gossip: list[GossipEvent] = field(default_factory=list)
    """What the leader hears by gossip in its next round."""
    replicas: tuple[int, ...] = (0,)
    """How many replicas acknowledge each primary."""
    look_ms: int = 500
    redis_down: bool = False
    leader_down: bool = False
    grace_until_ms: int = 0
    seen_ms: int = 0
    forgotten: set[str] = field(default_factory=set)
    """Workers that were deleted from Redis: they rejoin with their next heartbeat."""
    requested: set[str] = field(default_factory=set)
    next_look_ms: int = START_MS

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)

    # -- workers -----------------------------------------------------------------------------------

    def add_workers(self, amount: int, zone: str = "z", **how: float) -> list[SimulatedWorker]:
        """Add workers; their first heartbeats are spread over one interval."""
        new = []
        for _ in range(amount):
            worker = SimulatedWorker(f"{zone}.{len(self.workers)}", zone, **how)  # type: ignore[arg-type]
            worker.next_ms = self.now_ms + self.random.uniform(0, worker.beat_ms)
            self.workers[worker.name] = worker
            new.append(worker)
        return new

    def kill(self, *workers: SimulatedWorker) -> None:
        for worker in workers:
            worker.beating = False

    def resume(self, *workers: SimulatedWorker) -> None:
        for worker in workers:
            worker.beating, worker.next_ms = True, self.now_ms + self.random.uniform(0, 50)

    def shut_down(self, worker: SimulatedWorker) -> None:
        """Shut a worker down."""
        worker.beating = False
        self.beats.pop(worker.name, None)

    # -- time --------------------------------------------------------------------------------------

    def pass_time(self, ms: int) -> None:
        """Let time pass, in steps of 50 ms."""
        until = self.now_ms + ms
        while self.now_ms < until:
            self.now_ms += 50
            if not self.redis_down:
                self._send_heartbeats()
            if self.now_ms >= self.next_look_ms and not (self.redis_down or self.leader_down):
                self.look()

    def _send_heartbeats(self) -> None:
        for worker in self.workers.values():
            if worker.beating and worker.next_ms <= self.now_ms:
                self._send_heartbeat(worker)

    def _send_heartbeat(self, worker: SimulatedWorker) -> None:
        newest = max(self.beats.values(), default=0)
        if newest and self.now_ms - newest > worker.lease_ms / 2:
            self.grace_until_ms = self.now_ms + worker.lease_ms
        if worker.name in self.forgotten:
            self.forgotten.discard(worker.name)
            worker.incarnation += 1
        self.beats[worker.name] = self.now_ms
        pause_ms = worker.beat_ms * worker.clock_factor
        pause_ms *= 1 + self.random.uniform(-worker.jitter, worker.jitter)
        worker.next_ms = self.now_ms + pause_ms

    def look(self, *, ours: bool = True) -> DetectorResult:
        """One round of the leader."""
        sight = FleetSnapshot(
            now_ms=self.now_ms,
            last_read_ms=self.seen_ms,
            grace_ms=max(0, self.grace_until_ms - self.now_ms),
            member_count=len(self.members),
            beats=dict(self.beats),
            worker_infos={
                name: self.workers[name].info() for name in self.requested if name in self.workers
            },
            policy=self.policy,
        )
        self.detector.set_replicas(self.replicas, self.now_ms)
        self.found = self.detector.update(sight, ours=ours, gossip=self.gossip)
        self.gossip = []
        if self.found.members_changed:
            self.detector.load_members(self.members, self.members)
            self.next_look_ms = self.now_ms + 50
            return self.found
        self.seen_ms, self.requested = self.now_ms, set(self.found.info_needed)
        self._store_changes()
        self.events += self.found.events
        self.next_look_ms = self.now_ms + self.look_ms
        return self.found

    def _store_changes(self) -> None:
        answers = {}
        for entry in self.detector.changes():
            member = entry.member
            answers[member.name] = "ok"
            if entry.verb == "drop":
                self.members.pop(member.name, None)
                continue
            if entry.verb == "dead":
                self.beats.pop(member.name, None)
                self.forgotten.add(member.name)
            self.members[member.name] = member
        self.detector.confirm(answers, self.found)

    def change_leader(self, **how: object) -> None:
        """Let another leader take over, with what is stored in Redis."""
        memory = self.detector.state.dump()
        self.detector = FailureDetector(**how)  # type: ignore[arg-type]
        self.detector.load_members(self.members, self.members)
        self.detector.state = read_detector_state(memory)

    # -- events ------------------------------------------------------------------------------------

    def kinds(self, *requested: str) -> list[str]:
        """Kinds of the events, in order; only `requested` ones if any are named."""
        return [kind for kind, _, _ in self.events if not requested or kind in requested]

    def kinds_about(self, subjects: Iterable[SimulatedWorker]) -> list[str]:
        """Kinds of the events about some workers, but for `worker-joined`."""
        names = {worker.name for worker in subjects}
        return [
            kind for kind, subject, _ in self.events if subject in names and kind != "worker-joined"
        ]

    def detail(self, kind: str) -> str:
        """The detail of the only event of a kind."""
        (detail,) = [detail for each, _, detail in self.events if each == kind]
        return detail
