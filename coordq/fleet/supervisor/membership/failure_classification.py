"""Decides whether silent workers have crashed or their zone is partitioned.

A *zone* is a worker's failure domain, by default its host. One silent worker counts as a crash. If
much of a zone stops sending heartbeats at the same time, that counts as a partition. This is a
heuristic, because a dead machine looks like a network failure. Each classification therefore
includes its evidence, and is safe even if wrong: leases expire in both cases, and a returning
worker simply rejoins. The difference is that partitioned workers remain members for longer than
crashed workers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from coordq.base.durations import format_duration
from coordq.base.wording import join_names, pluralize

PARTITION_WORKERS_MIN: Final = 2
"""The minimum number of workers that must go silent together to count as a partition."""
PARTITION_SHARE_MIN: Final = 0.5
"""The minimum fraction of a zone's workers that must go silent to count as a partition."""
TOGETHER_BEATS: Final = 2.0
"""The maximum gap between the last heartbeats of workers that went silent "together".

The unit is heartbeat intervals.
"""
MISSED_BEATS: Final = 1.5
"""A worker has missed a heartbeat after this many heartbeat intervals of silence."""


@dataclass(frozen=True, slots=True)
class SilentWorker:
    """A worker that has missed at least one heartbeat."""

    name: str
    zone: str
    last_seen_ms: int
    silence_ms: float
    beat_ms: float
    dead: bool
    """Whether the worker has been silent for long enough to be declared dead."""
    overdue: bool
    """Whether the worker must be classified now, without waiting for the rest of its zone."""


@dataclass(frozen=True, slots=True)
class FailureClassification:
    """The conclusion that some unreachable workers have crashed or are partitioned."""

    kind: Literal["crash", "partition"]
    zone: str
    members: tuple[str, ...]
    evidence: str
    """The reasons for the classification, as a sentence without a final period."""


def classify(
    silent: Sequence[SilentWorker],
    population: Mapping[str, int],
    *,
    partitioned_zones: Iterable[str] = (),
    own_zone: str = "",
) -> list[FailureClassification]:
    """Decides whether each dead worker in `silent` has crashed or is cut off by a partition.

    Zones in which it is too early to tell are skipped.

    Args:
        population: The number of previously reachable workers per zone, including `silent`.
        partitioned_zones: The zones that are already known to be partitioned.
        own_zone: This supervisor's zone. It cannot be cut off, since the supervisor reaches Redis.
    """
    findings: list[FailureClassification] = []
    cut_off_zones = frozenset(partitioned_zones)
    silent_by_zone = Counter(worker.zone for worker in silent)
    alive_by_zone = {zone: amount - silent_by_zone[zone] for zone, amount in population.items()}
    for zone in dict.fromkeys(worker.zone for worker in silent if worker.dead):
        in_zone = [worker for worker in silent if worker.zone == zone]
        if zone in cut_off_zones:
            findings += [_in_known_partition(worker) for worker in in_zone if worker.dead]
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
    findings = []
    if zone != own_zone and len(together) >= partition_size_min:
        cut_off = [worker for worker in together if worker.dead]
        must_decide = any(worker.overdue for worker in together)
        if cut_off != together and not must_decide:
            # Report nothing yet. Some workers that fell silent at the same time are not yet
            # considered dead. Once they are, this may turn out to be one partition instead of
            # separate crashes.
            return []
        if len(cut_off) >= partition_size_min:
            findings.append(_partition(zone, cut_off, zone_size, alive_by_zone))
            dead = [worker for worker in dead if worker not in cut_off]
    return findings + [_crash(worker, in_zone, alive_by_zone, own_zone) for worker in dead]


def _same_moment(first: SilentWorker, other: SilentWorker) -> bool:
    apart_ms = abs(first.last_seen_ms - other.last_seen_ms)
    return apart_ms <= TOGETHER_BEATS * max(first.beat_ms, other.beat_ms)


def silence(worker: SilentWorker) -> str:
    """Describes a worker's silence, such as "no heartbeat for 9.1s, expected every 2s"."""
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
    """Classifies a worker as crashed, and explains why a network partition is not assumed."""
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


def _in_known_partition(worker: SilentWorker) -> FailureClassification:
    """Classifies a worker as part of its zone's existing partition."""
    evidence = f"{silence(worker)}; its zone {worker.zone} is cut off"
    return FailureClassification("partition", worker.zone, (worker.name,), evidence)


def _partition(
    zone: str, cut_off: Sequence[SilentWorker], zone_size: int, alive_by_zone: Mapping[str, int]
) -> FailureClassification:
    """Classifies workers that went silent together as a new partition."""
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
