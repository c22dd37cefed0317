"""Decides whether silent workers have crashed or their zone is cut off.

One silent worker is a crash; much of a zone that goes silent at the same time is a partition. From
outside the two look the same: a dead machine takes its workers with it like a pulled cable. So a
finding comes with its evidence, and its consequences are right in both cases: leases end, and a
worker that returns is a new incarnation. The difference is how long workers stay members: cut off
ones until they return, crashed ones for a minute.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from coordq.base.durations import format_duration
from coordq.base.wording import join_names, pluralize

PARTITION_WORKERS_MIN: Final = 2
"""Workers that make a partition, at least."""
PARTITION_SHARE_MIN: Final = 0.5
"""The share of their zone that makes a partition, at least."""
TOGETHER_BEATS: Final = 2.0
"""Workers whose last beats are this close went silent together."""
MISSED_BEATS: Final = 1.5
"""A worker that has been silent for so long has missed a heartbeat."""


@dataclass(frozen=True, slots=True)
class SilentWorker:
    """A worker that has missed at least one heartbeat."""

    name: str
    zone: str
    last_seen_ms: int
    silence_ms: float
    beat_ms: float
    phi: float
    dead: bool
    """Whether it has been silent for long enough to be declared dead."""
    overdue: bool
    """Whether the finding cannot wait any longer for other workers of its zone."""


@dataclass(frozen=True, slots=True)
class FailureClassification:
    """The finding on workers that are silent for good."""

    kind: Literal["crash", "partition"]
    zone: str
    members: tuple[str, ...]
    evidence: str
    """A sentence without a full stop."""


def classify(
    silent: Sequence[SilentWorker],
    population: Mapping[str, int],
    *,
    partitioned_zones: Iterable[str] = (),
    own_zone: str = "",
) -> list[FailureClassification]:
    """Classifies the dead workers among `silent`, except in zones where it is too early to tell.

    Args:
        population: By zone, how many workers could be reached before, the silent ones included.
        partitioned_zones: Those that are cut off already.
        own_zone: The zone of this supervisor, which reaches Redis, so that zone is not cut off.
    """
    findings: list[FailureClassification] = []
    cut_off_zones = frozenset(partitioned_zones)
    silent_by_zone = Counter(worker.zone for worker in silent)
    alive_by_zone = {zone: amount - silent_by_zone[zone] for zone, amount in population.items()}
    for zone in dict.fromkeys(worker.zone for worker in silent if worker.dead):
        in_zone = [worker for worker in silent if worker.zone == zone]
        if zone in cut_off_zones:
            findings += [_follower(worker) for worker in in_zone if worker.dead]
        else:
            findings += _classify_zone(zone, in_zone, alive_by_zone, own_zone)
    return findings


def _classify_zone(
    zone: str, in_zone: Sequence[SilentWorker], alive_by_zone: Mapping[str, int], own_zone: str
) -> list[FailureClassification]:
    """Classifies the dead workers of a zone that is not known to be cut off."""
    dead = [worker for worker in in_zone if worker.dead]
    first = min(dead, key=lambda worker: worker.last_seen_ms)
    together = [worker for worker in in_zone if _same_moment(first, worker)]
    zone_size = alive_by_zone.get(zone, 0) + len(in_zone)
    partition_size_min = max(PARTITION_WORKERS_MIN, zone_size * PARTITION_SHARE_MIN)
    if zone == own_zone or len(together) < partition_size_min:
        return [_crash(worker, in_zone, alive_by_zone, own_zone) for worker in dead]
    all_are_dead = all(worker.dead for worker in together)
    must_decide = any(worker.overdue for worker in together)
    if not all_are_dead and not must_decide:
        return []  # it may be a partition: wait for the others
    cut_off = [worker for worker in together if worker.dead]
    others = [worker for worker in dead if worker not in cut_off]
    if len(cut_off) < partition_size_min:
        return [_crash(worker, in_zone, alive_by_zone, own_zone) for worker in dead]
    return [
        _partition(zone, cut_off, zone_size, alive_by_zone),
        *(_crash(worker, in_zone, alive_by_zone, own_zone) for worker in others),
    ]


def _same_moment(first: SilentWorker, other: SilentWorker) -> bool:
    apart_ms = abs(first.last_seen_ms - other.last_seen_ms)
    return apart_ms <= TOGETHER_BEATS * max(first.beat_ms, other.beat_ms)


def silence(worker: SilentWorker) -> str:
    """Returns the evidence against a worker: no heartbeat for 9.1s, expected every 2s."""
    return (
        f"no heartbeat for {format_duration(worker.silence_ms)}, "
        f"expected every {format_duration(worker.beat_ms)}"
    )


def _crash(
    worker: SilentWorker,
    in_zone: Sequence[SilentWorker],
    alive_by_zone: Mapping[str, int],
    own_zone: str,
) -> FailureClassification:
    """Returns the finding that a worker has crashed, and why it is no partition."""
    alive = alive_by_zone.get(worker.zone, 0)
    if alive == 1:
        others = f"the other worker of zone {worker.zone} is alive"
    elif alive > 1:
        others = f"the other {alive} workers of zone {worker.zone} are alive"
    elif worker.zone == own_zone:
        others = f"zone {worker.zone} is not cut off: this supervisor is in it and reaches Redis"
    elif len(in_zone) > 1:
        others = f"others of zone {worker.zone} went silent at other times"
    else:
        others = f"zone {worker.zone} has no other worker"
    return FailureClassification(
        "crash", worker.zone, (worker.name,), f"{silence(worker)}; {others}"
    )


def _follower(worker: SilentWorker) -> FailureClassification:
    """Returns the finding on a worker whose zone is already known to be cut off."""
    evidence = f"{silence(worker)}; its zone {worker.zone} is cut off"
    return FailureClassification("partition", worker.zone, (worker.name,), evidence)


def _partition(
    zone: str, cut_off: Sequence[SilentWorker], zone_size: int, alive_by_zone: Mapping[str, int]
) -> FailureClassification:
    """Returns the finding that these workers were cut off together."""
    heard = [worker.last_seen_ms for worker in cut_off]
    within = format_duration(max(heard) - min(heard))
    ago = format_duration(min(worker.silence_ms for worker in cut_off))
    names = [worker.name for worker in cut_off]
    rest = {other: amount for other, amount in alive_by_zone.items() if other != zone and amount}
    elsewhere = (
        f"{pluralize(sum(rest.values()), 'worker')} of {pluralize(len(rest), 'other zone')} "
        "can be reached"
        if rest
        else "no worker of another zone is alive"
    )
    return FailureClassification(
        "partition",
        zone,
        tuple(names),
        f"{len(names)} of {pluralize(zone_size, 'worker')} ({join_names(sorted(names))}) "
        f"went silent within {within}, {ago} ago; {elsewhere}: the zone is cut off, or its "
        "machines failed together",
    )
