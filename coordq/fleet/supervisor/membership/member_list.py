"""The list of workers and their health, which the leader stores in the `members` hash.

A new leader resumes from this list. Workers never read it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, Literal

from coordq.base.json_fields import JSONFields, read_json
from coordq.base.untrusted_data import none_if_damaged, read_as
from coordq.engine.call import Argument, Call, as_dict, paged
from coordq.fleet.supervisor.membership.phi_accrual import DEFAULT_BEAT_MS
from coordq.work.tasks.queues.worker_info import WorkerInfo, read_worker_info

LEASE_BEATS: Final = 5
STATE_FIELD: Final = "*detector_state"
"""The field of the `members` hash that stores the `DetectorState`."""


class WorkerHealth(StrEnum):
    """The health of a worker, as the leader judges it."""

    HEALTHY = "healthy"
    SUSPECT = "suspect"
    """The worker has missed heartbeats."""
    FLAPPING = "flapping"
    """The worker sends heartbeats, but has repeatedly been suspected."""
    DEAD = "dead"
    """The worker has been silent for long enough to count as crashed."""
    PARTITIONED = "partitioned"
    """The worker went silent together with much of its zone."""
    CUT_OFF = "cut-off"
    """The worker is alive according to gossip, but its heartbeats do not reach Redis."""

    @property
    def reachable(self) -> bool:
        """Whether a worker in this state counts as reachable."""
        return self not in {WorkerHealth.DEAD, WorkerHealth.PARTITIONED, WorkerHealth.CUT_OFF}


def _to_name(text: str) -> str:
    return "-".join(text.split())[:100]


@dataclass(frozen=True, slots=True)
class Member(JSONFields):
    """A worker that belongs to the fleet."""

    JSON_HIDDEN = ("name",)

    name: str
    zone: str
    """The worker's failure domain: its zone if one is set, otherwise its host."""
    health: WorkerHealth
    since_ms: int
    """When the worker's health last changed, in milliseconds since 1970 on the Redis clock."""
    last_beat_ms: int
    """The time of the worker's last heartbeat, as known when this entry was stored."""
    joined_ms: int
    beat_ms: int
    """The worker's heartbeat interval."""
    lease_ms: int
    incarnation: int
    lost_claims: int
    penalty: float = 0.0
    """The worker's flapping penalty at `since_ms`. See `FlapDamper`."""

    @property
    def restart_key(self) -> str:
        """A key for recognizing a restarted worker as the replacement of a dead worker.

        The key consists of the zone and the worker's name without its last dotted part, which
        changes at each start.
        """
        return f"{self.zone} {self.name.rpartition('.')[0]}"


def new_member(name: str, info: WorkerInfo, *, now_ms: int, last_beat_ms: int) -> Member:
    """Builds the `Member` record for a worker that joins or rejoins the fleet."""
    beat_ms = info.beat_ms or DEFAULT_BEAT_MS
    return Member(
        name=name,
        zone=_to_name(info.zone) or _to_name(info.host) or "-",
        health=WorkerHealth.HEALTHY,
        since_ms=now_ms,
        last_beat_ms=last_beat_ms,
        joined_ms=now_ms,
        beat_ms=beat_ms,
        lease_ms=info.lease_ms or beat_ms * LEASE_BEATS,
        incarnation=info.incarnation,
        lost_claims=info.lost,
    )


@none_if_damaged
def read_member(name: str, text: bytes | str) -> Member:
    """Parses an entry of the `members` hash. Returns None if it is malformed."""
    return read_as(Member, read_json(text) | {"name": name})


Verb = Literal["add", "set", "dead", "drop"]


@dataclass(frozen=True, slots=True)
class MemberChange:
    """A change of the stored member list."""

    verb: Verb
    """The operation: "add", "set" (update), "drop" (remove) or "dead".

    "dead" updates the member and unregisters the worker, unless the worker has sent a newer
    heartbeat.
    """
    member: Member


@dataclass(frozen=True, slots=True)
class FleetPolicy:
    """The operator's settings for detecting and handling a minority partition."""

    expected_size: int = 0
    """The expected number of workers. 0 means that the number of known workers is used."""
    writable: bool = False
    """Whether automatic read-only mode is suspended until the fleet has recovered."""


@dataclass(frozen=True, slots=True)
class FleetSnapshot:
    """The heartbeats of all workers at one moment. Times are by the clock of Redis."""

    now_ms: int
    last_read_ms: int
    """When a leader previously read the heartbeats, or 0 if never."""
    grace_ms: int
    """The remaining grace period after a Redis outage, during which no lease expires."""
    member_count: int
    """How many members are stored."""
    beats: dict[str, int]
    """The time of each worker's last heartbeat."""
    worker_infos: dict[str, WorkerInfo] = field(default_factory=dict)
    """The status that workers sent with their heartbeats. Only requested workers are included."""
    policy: FleetPolicy = field(default_factory=FleetPolicy)


def read_heartbeats(
    epoch: int, *, last_read_ms: int = 0, wanted: Sequence[str] = ()
) -> Call[FleetSnapshot]:
    """Reads all heartbeats. Raises StaleEpoch.

    Args:
        last_read_ms: `now_ms` of the last snapshot that this supervisor received, 0 for none.
        wanted: Workers whose info is needed.
    """
    return paged("supervisor/read_heartbeats", 0, (epoch, last_read_ms, *wanted), _read_snapshot)


def _read_snapshot(reply: Any) -> FleetSnapshot:
    _, infos, now_ms, seen_ms, grace_ms, known, beats, expect, writable = reply
    return FleetSnapshot(
        now_ms=now_ms,
        last_read_ms=seen_ms,
        grace_ms=grace_ms,
        member_count=known,
        beats=read_beats(beats),
        worker_infos=read_worker_infos(infos),
        policy=FleetPolicy(expect, writable == 1),
    )


def read_worker_infos(flat: list[str]) -> dict[str, WorkerInfo]:
    """Parses a flat list of alternating worker names and JSON statuses."""
    return {name: read_worker_info(info) for name, info in as_dict(flat).items()}


def read_beats(flat: list[str]) -> dict[str, int]:
    """Returns the last heartbeat by worker, from a ZRANGE with scores."""
    return {name: int(float(score)) for name, score in as_dict(flat).items()}


def update_members(
    epoch: int, changes: Iterable[MemberChange], *, detector_state: str = ""
) -> Call[dict[str, str]]:
    """Stores changes to the member list. Raises StaleEpoch.

    Returns a status for each worker: "ok", "alive" if a new heartbeat disproves its death, or
    "unknown" if another process has removed the member.

    Args:
        detector_state: The `DetectorState` as JSON, or "" to leave it unchanged.
    """
    changes = list(changes)
    args: list[Argument] = [epoch, detector_state]
    for change in changes:
        text = json.dumps(change.member.to_json(), separators=(",", ":"))
        args += [change.verb, change.member.name, change.member.last_beat_ms, text]

    names = [change.member.name for change in changes]
    script = "supervisor/update_members"
    return Call(script, 0, tuple(args), lambda answers: dict(zip(names, answers, strict=True)))


def forget_on_shard(shard: int, epoch: int, last_beats: Mapping[str, int]) -> Call[int]:
    """Deletes dead workers from a shard, and returns how many. Raises StaleEpoch.

    Args:
        last_beats: Each worker's last heartbeat in ms. A worker with a newer heartbeat is kept.
    """
    args: list[Argument] = [epoch]
    for name, last_seen_ms in last_beats.items():
        args += [name, last_seen_ms]
    return Call("supervisor/forget_on_shard", shard, tuple(args), int)


@dataclass(frozen=True, slots=True)
class MemberList:
    """The stored member list."""

    members: dict[str, Member]
    names: tuple[str, ...]
    """The names of all stored members, including members whose entries are malformed."""
    detector_state: str
    """The stored `DetectorState` as JSON, or empty."""


def read_members(flat: list[str]) -> MemberList:
    """Parses the HGETALL reply for the `members` hash."""
    fields = as_dict(flat)
    detector_state = fields.pop(STATE_FIELD, "")
    texts = {name: text for name, text in fields.items() if name[:1] != "*"}
    read = (read_member(name, text) for name, text in texts.items())
    members = {member.name: member for member in read if member is not None}
    return MemberList(members, tuple(texts), detector_state)


def forget_worker(shard: int, worker: str, silence_ms: int) -> Call[str]:
    """Deletes a worker's registration from a shard. The worker's claims are kept.

    The call returns one of:

    - "forgotten": the worker was deleted.
    - "alive": the worker sent a heartbeat less than `silence_ms` ago, so nothing was changed.
    - "unknown": the shard has no such worker.
    """
    return Call("supervisor/forget_worker", shard, (worker, silence_ms), str)


def set_fleet_policy(
    name: Literal["expect", "writable"], value: int, *, epoch: int | None = None
) -> Call[None]:
    """Changes a field of the `FleetPolicy`. The value 0 resets the field.

    Raises StaleEpoch.

    Args:
        epoch: The leader's epoch, or None for an operator. The leader resets `writable` once the
            fleet has recovered.
    """
    args = ("" if epoch is None else epoch, name, value)
    return Call("supervisor/set_fleet_policy", 0, args, lambda _: None)
