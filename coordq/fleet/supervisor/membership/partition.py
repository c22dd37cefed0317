"""Tracks a network partition: the missing workers, the returned workers, and the work affected."""

from __future__ import annotations

import json
from dataclasses import astuple, dataclass, field, replace
from typing import Any, Final

from coordq.base.durations import format_duration
from coordq.base.json_fields import JSONFields, read_json
from coordq.base.untrusted_data import READ_ERRORS, read_as
from coordq.base.wording import join_names, pluralize
from coordq.fleet.supervisor.membership.member_list import Member

SETTLE_BEATS: Final = 2
"""How long to wait after a partition for the reconnected workers to report their lost claims.

The unit is heartbeat intervals.
"""
SETTLE_LEAST_MS: Final = 1000
STRAGGLE_MS: Final = 10_000
"""How long to wait for the last missing workers of a partition before they count as crashed.

This applies only once at least half of the partition's workers are back. The time is measured from
the most recent reconnection.
"""


@dataclass(frozen=True, slots=True)
class CounterSnapshot:
    """Sums of the counters of all queues at one moment."""

    enqueued: int = 0
    succeeded: int = 0
    reclaimed: int = 0

    def since(self, before: CounterSnapshot) -> CounterSnapshot:
        """Returns the increase since `before`. A counter that a failover rolled back yields 0."""
        return CounterSnapshot(
            max(0, self.enqueued - before.enqueued),
            max(0, self.succeeded - before.succeeded),
            max(0, self.reclaimed - before.reclaimed),
        )


@dataclass(slots=True)
class Partition(JSONFields):
    """A zone that is cut off, and its workers."""

    zone: str
    since_ms: int
    """The time of the last heartbeat before the partition."""
    missing: set[str]
    lost_claims_before: dict[str, int]
    """How many claims each worker had lost before the partition."""
    returned: dict[str, int] = field(default_factory=dict)
    """Maps each reconnected worker to the number of task claims that it lost in the partition."""
    returned_ms: int = 0
    """When a missing worker most recently reconnected, or 0 if none has."""
    crashed: list[str] = field(default_factory=list)
    """The workers that crashed or were removed from the member list during the partition."""
    counters: CounterSnapshot | None = None
    """The task counters of all queues at the time when the partition was detected."""

    def add_worker(self, member: Member) -> None:
        """Adds a worker that is cut off."""
        self.missing.add(member.name)
        self.returned.pop(member.name, None)
        self.lost_claims_before[member.name] = member.lost_claims

    def mark_returned(self, name: str, now_ms: int) -> None:
        """Records that a missing worker is back. Does nothing for other workers."""
        if name not in self.missing:
            return
        self.missing.discard(name)
        self.returned.setdefault(name, 0)
        self.returned_ms = now_ms

    def set_lost_claims(self, name: str, lost: int) -> None:
        """Records how many claims a reconnected worker lost during the partition.

        `lost` is the worker's total since it started, so the count from before the partition is
        subtracted.
        """
        if name in self.returned:
            self.returned[name] = max(
                self.returned[name], lost - self.lost_claims_before.get(name, 0)
            )

    def mark_crashed(self, name: str) -> None:
        """Records that a missing worker will not return, because it crashed or was removed."""
        if name in self.missing:
            self.missing.discard(name)
            self.crashed.append(name)

    def remove(self, name: str) -> None:
        """Removes a worker that was not cut off after all."""
        self.missing.discard(name)
        self.lost_claims_before.pop(name, None)

    def settled(self, now_ms: int, *, beat_ms: int) -> bool:
        """Returns whether the partition is over and can be reported as healed.

        This requires that no worker is still missing. The workers must also have had time since
        they reconnected to report how many claims they lost.
        """
        wait_ms = max(SETTLE_LEAST_MS, SETTLE_BEATS * beat_ms)
        return not self.missing and now_ms - self.returned_ms >= wait_ms

    def stragglers(self, now_ms: int, *, beat_ms: int) -> set[str]:
        """Returns the workers that are still missing long after most of their zone returned."""
        wait_ms = max(STRAGGLE_MS, 5 * beat_ms)
        most_are_back = self.returned and len(self.returned) >= len(self.missing)
        if not most_are_back or now_ms - self.returned_ms < wait_ms:
            return set()
        return set(self.missing)

    def report(self, now_ms: int, *, counters: CounterSnapshot, refused: int) -> str:
        """Returns the text of the event `partition-healed`.

        Args:
            counters: The current queue counters.
            refused: How many task outcomes were rejected for a stale fencing token.
        """
        workers = f"{pluralize(len(self.returned), 'worker')} rejoined"
        if self.returned:
            workers += f" ({join_names(sorted(self.returned))})"
        if self.crashed:
            workers += f", {join_names(sorted(self.crashed))} did not"
        done = counters.since(self.counters or counters)
        lasted = format_duration((self.returned_ms or now_ms) - self.since_ms)
        return (
            f"cut off for {lasted}: {workers}; "
            f"meanwhile {pluralize(done.enqueued, 'task')} enqueued, {done.succeeded} succeeded "
            f"and {done.reclaimed} reclaimed; the zone lost "
            f"{pluralize(sum(self.returned.values()), 'claim')}, and "
            f"{pluralize(refused, 'late finish')} refused"
        )

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as `from_json` reads them."""
        counters = list(astuple(self.counters)) if self.counters else None
        return JSONFields.to_json(self) | {"counters": counters}

    @classmethod
    def from_json(cls, facts: dict[str, Any]) -> Partition:
        """Builds a partition from the output of `to_json`."""
        counters = CounterSnapshot(*facts["counters"]) if facts["counters"] else None
        return replace(read_as(cls, facts | {"counters": None}), counters=counters)


@dataclass(slots=True)
class DetectorState:
    """The part of the failure detector's state that is not about individual members.

    It is stored so that the next leader can continue from it.
    """

    partitions: dict[str, Partition] = field(default_factory=dict)
    """The current partitions, keyed by zone."""
    read_only: bool = False
    """Whether a leader has made the fleet read-only."""
    replicas: tuple[int, ...] = ()
    """The normal number of replicas of each Redis primary, used to detect lost replicas.

    After the first count, this baseline is updated only while the fleet is healthy.
    """
    server: str = ""
    """The Redis server's last known `run_id`, which changes with a restart or failover."""

    def dump(self) -> str:
        """Returns the JSON text that `read_detector_state` reads."""
        facts = {
            "partitions": [partition.to_json() for partition in self.partitions.values()],
            "stopped": self.read_only,
            "replicas": self.replicas,
            "server": self.server,
        }
        return json.dumps(facts, separators=(",", ":"), sort_keys=True)


def read_detector_state(text: str) -> DetectorState:
    """Parses the stored detector state. Returns an empty state if it is malformed."""
    try:
        facts = read_json(text or "{}")
        partitions = [Partition.from_json(fields) for fields in facts.get("partitions", [])]
        return DetectorState(
            {partition.zone: partition for partition in partitions},
            read_only=bool(facts.get("stopped")),
            replicas=tuple(int(count) for count in facts.get("replicas", ())),
            server=str(facts.get("server", "")),
        )
    except READ_ERRORS:
        return DetectorState()
