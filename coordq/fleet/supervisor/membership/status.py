"""The fleet's status: its leader, its workers and their health, and its read-only mode.

Worker health comes from the leader's stored member list. If there is no leader, health is computed
from the current heartbeats by the same rules.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.base.json_fields import JSONFields
from coordq.base.wording import join_names
from coordq.engine.call import Call, paged
from coordq.errors import NotFound
from coordq.fleet.supervisor.calls import Leader, LeadershipStatus, SupervisorInfo
from coordq.fleet.supervisor.membership.failure_detector import quorum_status
from coordq.fleet.supervisor.membership.member_list import (
    FleetPolicy,
    Member,
    MemberList,
    WorkerHealth,
    new_member,
    read_beats,
    read_members,
    read_worker_infos,
)
from coordq.fleet.supervisor.membership.partition import Partition, read_detector_state
from coordq.fleet.supervisor.membership.quorum import QuorumStatus
from coordq.fleet.supervisor.membership.tracked_workers import TrackedWorker
from coordq.work.tasks.calls.read_only import ReadOnlyMode, parse_read_only
from coordq.work.tasks.queues.worker_info import WorkerInfo, WorkerView

WORST_FIRST: Final = ("partitioned", "dead", "cut-off", "stalled", "suspect", "flapping", "healthy")


@dataclass(frozen=True, slots=True)
class FleetData:
    """The raw worker and membership data that is read from Redis."""

    now_ms: int
    beats: dict[str, int]
    worker_infos: dict[str, WorkerInfo]
    member_list: MemberList
    policy: FleetPolicy
    read_only: ReadOnlyMode | None


def get_members() -> Call[FleetData]:
    """Reads everything about the workers of the fleet."""

    def read(reply: Any) -> FleetData:
        _, now_ms, beats, infos, stored, expect, writable, readonly = reply
        return FleetData(
            now_ms=now_ms,
            beats=read_beats(beats),
            worker_infos=read_worker_infos(infos),
            member_list=read_members(stored),
            policy=FleetPolicy(expect, writable == 1),
            read_only=parse_read_only(readonly),
        )

    return paged("supervisor/get_members", 0, (), read)


@dataclass(frozen=True, slots=True)
class WorkerStatus(JSONFields):
    """The health and heartbeat details of one worker."""

    name: str
    zone: str
    health: WorkerHealth
    silence_ms: int
    phi: float
    """The phi accrual suspicion level, from 0 to 99. It rises while no heartbeat arrives."""
    incarnation: int
    """How many times the worker has joined the fleet, or 0 if unknown."""
    beat_ms: int
    """The worker's heartbeat interval."""
    since_ms: int
    """When the worker's health last changed, in milliseconds since 1970."""
    stalled: bool = False
    """Whether the worker reports that the event loop of one of its processes is blocked."""

    @property
    def condition(self) -> str:
        """The worker's health, or `stalled` if only its heartbeats are healthy."""
        return "stalled" if self.stalled and self.health == "healthy" else self.health.value


@dataclass(frozen=True, slots=True)
class FleetStatus:
    """A snapshot of the fleet's leader, workers and read-only mode."""

    now_ms: int
    leader: Leader | None
    """The leading supervisor. If None, the client computed the workers' health itself."""
    supervisors: tuple[SupervisorInfo, ...]
    workers: tuple[WorkerStatus, ...]
    quorum: QuorumStatus
    read_only: ReadOnlyMode | None
    """Who made the fleet read-only; None when it accepts tasks."""
    kept_writable: bool
    """Whether an operator has suspended automatic read-only mode until the fleet recovers."""
    partitions: tuple[Partition, ...]
    groups: tuple[dict[str, Any], ...] = ()
    """The groups of processes that `coordq fleet up` runs, as each spawner reports them."""
    rates: dict[str, Any] = field(default_factory=dict)
    """The leader's latest metrics report, or an empty dict if there is none."""
    consensus: str | None = None
    """The URL of the consensus store, without its password, or None if the fleet uses none."""
    dead_supervisors: tuple[SupervisorInfo, ...] = ()
    """The supervisors that went silent in the last hour, without shutting down."""

    @property
    def standby(self) -> list[SupervisorInfo]:
        """The running supervisors, apart from the leader."""
        leader_name = self.leader.name if self.leader else None
        return [supervisor for supervisor in self.supervisors if supervisor.name != leader_name]

    def only_reachable(self, workers: Iterable[WorkerView]) -> list[WorkerView]:
        """Leaves out the dead and unreachable workers, which stay registered for a while."""
        lost = {worker.name for worker in self.workers if not worker.health.reachable}
        return [worker for worker in workers if worker.name not in lost]

    def find_reachable(self, name: str, workers: Iterable[WorkerView]) -> WorkerView:
        """Returns the worker with this name. Raises NotFound unless it can receive a command."""
        live = {worker.name: worker for worker in self.only_reachable(workers)}
        if name not in live:
            message = (
                f"No live worker is called {name!r}; alive: {join_names(list(live)) or 'none'}."
            )
            raise NotFound(message, code="worker-not-found", worker=name)
        return live[name]

    @property
    def election_mode(self) -> str:
        """How leaders are elected, in a few words."""
        return f"consensus store {self.consensus}" if self.consensus else "lease mode (Redis)"

    @property
    def zones(self) -> dict[str, dict[str, int]]:
        """The number of workers in each health state, per zone."""
        zones: dict[str, Counter[str]] = {}
        for worker in self.workers:
            zones.setdefault(worker.zone, Counter())[worker.condition] += 1
        return {zone: dict(zones[zone]) for zone in sorted(zones)}

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON."""
        return {
            "now_ms": self.now_ms,
            "leader": _leader(self.leader, self.now_ms),
            "consensus": self.consensus,
            "supervisors": [
                {
                    "name": supervisor.name,
                    "last_seen_ms": supervisor.last_seen_ms,
                    **supervisor.info,
                }
                for supervisor in self.supervisors
            ],
            "dead_supervisors": [
                {"name": supervisor.name, "last_seen_ms": supervisor.last_seen_ms}
                for supervisor in self.dead_supervisors
            ],
            "workers": [worker.to_json() for worker in self.workers],
            "zones": self.zones,
            **self.quorum.to_json(),
            "mode": "writable" if self.read_only is None else "read-only",
            "read_only": None if self.read_only is None else self.read_only.to_json(),
            "kept_writable": self.kept_writable,
            "partitions": [partition.to_json() for partition in self.partitions],
            "groups": list(self.groups),
            "rates": self.rates,
        }


def least_healthy_first(status: FleetStatus) -> list[WorkerStatus]:
    """Returns the workers, sorted by health, zone and name."""
    return sorted(
        status.workers,
        key=lambda worker: (WORST_FIRST.index(worker.condition), worker.zone, worker.name),
    )


def _leader(leader: Leader | None, now_ms: int) -> dict[str, Any] | None:
    if leader is None:
        return None
    return {
        "name": leader.name,
        "epoch": leader.epoch,
        "since_ms": leader.since_ms,
        "led_ms": max(0, now_ms - leader.since_ms),
        "lease_left_ms": leader.lease_left_ms,
        "settings": leader.settings,
    }


def build_status(
    data: FleetData,
    leadership: LeadershipStatus,
    *,
    groups: tuple[dict[str, Any], ...] = (),
    rates: dict[str, Any] | None = None,
) -> FleetStatus:
    """Builds the status from what Redis holds.

    Args:
        rates: The leader's last report.
    """
    members = _members(data)
    workers = [
        _with_health(member, data, has_leader=leadership.leader is not None) for member in members
    ]
    running, dead = _running_and_dead(leadership)
    return FleetStatus(
        now_ms=data.now_ms,
        leader=leadership.leader,
        supervisors=running,
        dead_supervisors=dead,
        workers=tuple(_worker(worker, data) for worker in workers),
        quorum=quorum_status([worker.member for worker in workers], data.policy.expected_size),
        read_only=data.read_only,
        kept_writable=data.policy.writable,
        partitions=tuple(read_detector_state(data.member_list.detector_state).partitions.values()),
        groups=groups,
        rates=rates or {},
    )


def _running_and_dead(
    leadership: LeadershipStatus,
) -> tuple[tuple[SupervisorInfo, ...], tuple[SupervisorInfo, ...]]:
    """Divides the supervisors by how long they have been silent."""
    leader_name = leadership.leader.name if leadership.leader else None
    running = []
    dead = list(leadership.expired)
    for supervisor in leadership.supervisors:
        lease_ms = supervisor.info.get("lease_ms")
        silence_ms = leadership.now_ms - supervisor.last_seen_ms
        # A leader renews its lease several times, but a standby calls only once in each lease.
        leases = 1 if supervisor.info.get("leads") else 2
        is_silent = isinstance(lease_ms, int) and silence_ms >= leases * lease_ms
        if is_silent and supervisor.name != leader_name:
            dead.append(supervisor)
        else:
            running.append(supervisor)
    return tuple(running), tuple(dead)


def _members(data: FleetData) -> list[Member]:
    """Returns the stored member list, plus any workers that a leader has not recorded yet."""
    members = []
    for name in sorted(data.member_list.members.keys() | data.worker_infos.keys()):
        member = data.member_list.members.get(name)
        last_seen_ms = data.beats.get(name)
        info = data.worker_infos.get(name)
        given_up = member is not None and not member.health.reachable
        has_returned = given_up and info is not None and last_seen_ms is not None
        has_shut_down = last_seen_ms is None and not given_up
        if member is not None and not has_returned and not has_shut_down:
            members.append(member)
        elif info is not None and last_seen_ms is not None:
            members.append(new_member(name, info, now_ms=data.now_ms, last_beat_ms=last_seen_ms))
    return members


def _with_health(member: Member, data: FleetData, *, has_leader: bool) -> TrackedWorker:
    """Returns a worker's member record together with its last heartbeat.

    Normally the leader determines the worker's health. Without a leader, it is computed here.
    """
    worker = TrackedWorker(member)
    worker.last_seen_ms = data.beats.get(member.name, member.last_beat_ms)
    if not has_leader and member.health.reachable:
        suspect_ms, dead_ms = worker.limits
        silence_ms = worker.silence_ms(data.now_ms)
        health = worker.health_while_beating
        if silence_ms >= suspect_ms:
            health = WorkerHealth.DEAD if silence_ms >= dead_ms else WorkerHealth.SUSPECT
        worker.set_health(health, data.now_ms)
    return worker


def _worker(worker: TrackedWorker, data: FleetData) -> WorkerStatus:
    member = worker.member
    info = data.worker_infos.get(member.name)
    silence_ms = max(0, worker.silence_ms(data.now_ms))
    return WorkerStatus(
        name=member.name,
        zone=member.zone,
        health=member.health,
        silence_ms=silence_ms,
        phi=round(worker.heartbeats.phi(silence_ms), 1),
        incarnation=member.incarnation,
        beat_ms=member.beat_ms,
        since_ms=member.since_ms,
        stalled=info is not None and info.state == "stalled",
    )
