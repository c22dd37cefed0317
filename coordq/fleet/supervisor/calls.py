"""Redis calls for the leader election, and for the leader's events and reports.

The supervisor that holds a lease in Redis is the leader. Its writes carry its epoch, so that Redis
can reject writes from a former leader.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.base.json_fields import parse_object
from coordq.engine.call import Argument, Call, NamedArguments, chunks, named_call

LEADER_LEASE_MS: Final = 3000

_SEPARATORS: Final = re.compile(r"[\s,]+")
REPORTS: Final = ("rates",)
"""The names of the reports that the leader's metrics aggregator writes."""


@dataclass(frozen=True, slots=True)
class LeaderCandidate:
    """A supervisor that wants to lead."""

    name: str
    """The supervisor's name, which is unique across all processes."""
    lease_ms: int = LEADER_LEASE_MS
    settings: dict[str, Any] = field(default_factory=dict)
    """The candidate's settings, published so that other supervisors can warn about differences."""
    info: dict[str, Any] = field(default_factory=dict)
    """The candidate's host and process details, shown in status listings."""


@dataclass(frozen=True, slots=True)
class Leader:
    """The supervisor that leads."""

    name: str
    epoch: int
    lease_left_ms: int
    """The time remaining on the leader's lease."""
    since_ms: int
    """When the leader was elected, in milliseconds since 1970 on the Redis clock."""
    settings: dict[str, Any]


@dataclass(frozen=True, slots=True)
class ElectionReply:
    """The result of a request to lead."""

    is_leader: bool
    """Whether the candidate leads now."""
    leader: Leader


@dataclass(frozen=True, slots=True)
class SupervisorInfo:
    """A running supervisor, leader or not."""

    name: str
    last_seen_ms: int
    """When the supervisor last ran for election, in milliseconds since 1970 on the Redis clock."""
    info: dict[str, Any]


@dataclass(frozen=True, slots=True)
class LeadershipStatus:
    """The leader, and all running supervisors."""

    leader: Leader | None
    supervisors: tuple[SupervisorInfo, ...]
    """All supervisors including the leader, least recently seen first."""
    now_ms: int
    expired: tuple[SupervisorInfo, ...] = ()
    """The supervisors of the last hour whose registration has expired. Their `info` is empty."""


def acquire_leadership(candidate: LeaderCandidate, *, above_epoch: int = 0) -> Call[ElectionReply]:
    """Becomes the leader, or renews the lease, unless another supervisor leads.

    Args:
        above_epoch: The resulting epoch must be greater than this value. A candidate passes the
            highest epoch that it knows. The current leader passes its epoch minus 1, which lets it
            keep its epoch.
    """

    def read(reply: Any) -> ElectionReply:
        leads, *fields = reply
        return ElectionReply(leads == 1, _read_leader(fields))

    args: NamedArguments = {
        "name": candidate.name,
        "lease_ms": candidate.lease_ms,
        "floor": above_epoch,
        "settings": _to_text(candidate.settings),
        "info": _to_text(candidate.info),
    }
    return named_call("supervisor/acquire_leadership", 0, args, read)


def release_leadership(name: str) -> Call[bool]:
    """Releases the leader lease at shutdown. Returns whether this supervisor was the leader."""
    return Call("supervisor/release_leadership", 0, (name,), lambda reply: reply == 1)


def publish_epoch(shard: int, epoch: int) -> Call[None]:
    """Announces an epoch to a shard. Raises StaleEpoch when the shard has seen a newer one."""
    return Call("supervisor/publish_epoch", shard, (epoch,), lambda _: None)


def get_leader() -> Call[LeadershipStatus]:
    """Returns the current leader and all running supervisors."""

    def read(reply: Any) -> LeadershipStatus:
        fields, flat, now_ms, flat_expired = reply
        supervisors = tuple(
            SupervisorInfo(name, seen_ms, parse_object(info))
            for name, seen_ms, info in chunks(flat, 3)
        )
        expired = tuple(SupervisorInfo(name, ms, {}) for name, ms in chunks(flat_expired, 2))
        leader = _read_leader(fields) if fields else None
        return LeadershipStatus(leader, supervisors, now_ms, expired)

    return Call("supervisor/get_leader", 0, (), read)


def _read_leader(fields: Any) -> Leader:
    name, epoch, left_ms, since_ms, settings = fields
    return Leader(name, epoch, max(0, left_ms), since_ms, parse_object(settings))


def _to_text(facts: dict[str, Any]) -> str:
    return json.dumps(facts, separators=(",", ":"))


LeaderEvent = tuple[str, str, str]
"""An event's kind, its subject (a worker, zone or queue), and a human-readable description."""


def add_leader_events(shard: int, epoch: int | None, events: Iterable[LeaderEvent]) -> Call[None]:
    """Writes events to a shard's stream. Retrying the call adds no duplicates.

    Raises StaleEpoch.

    Args:
        epoch: The leader's epoch, or None for a writer that does not lead, such as a fleet spawner.
    """
    args: list[Argument] = ["" if epoch is None else epoch]
    for kind, subject, detail in events:
        args += [kind, _SEPARATORS.sub("-", subject) or "-", " ".join(detail.split())]
    return Call("supervisor/add_leader_events", shard, tuple(args), lambda _: None)


def set_leader_report(epoch: int, name: str, facts: dict[str, Any], ttl_ms: int) -> Call[None]:
    """Stores a leader service's status report, replacing that service's previous report.

    The report expires after `ttl_ms`. Raises StaleEpoch.
    """
    text = _to_text(facts)
    return Call("supervisor/set_leader_report", 0, (epoch, name, text, ttl_ms), lambda _: None)


def get_leader_reports(*names: str) -> Call[dict[str, dict[str, Any]]]:
    """Returns the leader's reports with the given names. Expired reports are omitted."""
    wanted = names or REPORTS

    def read(reply: Any) -> dict[str, dict[str, Any]]:
        pairs = zip(wanted, reply, strict=True)
        return {name: parse_object(text) for name, text in pairs if text is not None}

    return Call("supervisor/get_leader_reports", 0, wanted, read)
