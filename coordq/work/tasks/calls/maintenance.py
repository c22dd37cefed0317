"""Calls that delete old data and make due tasks ready, one page at a time."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from coordq.engine.call import SMALL_PAGE, Argument, Call


@dataclass(frozen=True, slots=True)
class ScanCursor:
    """Where the scan of a shard continues."""

    ended_offset: int = 0
    queues_cursor: bytes = b""

    @property
    def at_start(self) -> bool:
        """Whether the scan has come round: the next page would be the first."""
        return not (self.ended_offset or self.queues_cursor)


@dataclass(frozen=True, slots=True)
class TaskCleanupPage:
    """What one page deleted."""

    dead_letters: int
    """Dead letters."""
    events: int
    """Entries of the event stream."""
    ended: int
    """Entries in the list of ended tasks whose records have expired."""
    ready_lists: int
    """Entries in ready indexes whose ready lists are gone."""
    place: ScanCursor
    """Where the next page begins."""


def cleanup(
    shard: int,
    cursor: ScanCursor,
    *,
    dead_ms: int = 0,
    events_ms: int = 0,
    limit: int = SMALL_PAGE,
    epoch: int | None = None,
) -> Call[TaskCleanupPage]:
    """Delete what is too old, at most `limit` of each kind.

    dead_ms, events_ms: the age from which dead letters and events are deleted; 0: never.
    epoch: the leader's; None for others. Raises StaleEpoch when it is over.
    """

    def read(reply: Any) -> TaskCleanupPage:
        dead, events, done, heads, done_at, queues_at = reply
        return TaskCleanupPage(dead, events, done, heads, ScanCursor(done_at, queues_at))

    args: tuple[Argument, ...] = (
        "" if epoch is None else epoch,
        dead_ms,
        events_ms,
        cursor.ended_offset,
        cursor.queues_cursor,
        limit,
    )
    return Call("tasks/cleanup", shard, args, read)


def remove_unused_queues(
    shard: int, action: str, names: Iterable[str] = (), *, unused_ms: int = 0, epoch: int
) -> Call[set[str]]:
    """Find or remove those of up to 100 queues that are unused; see the script for the actions."""
    script = "tasks/remove_unused_queues"
    args = (epoch, action, unused_ms, " ".join(names))
    return Call(script, shard, args, lambda reply: set(map(bytes.decode, reply[1])), paged=True)


@dataclass(frozen=True, slots=True)
class PromoteResult:
    """What one call did."""

    count: int
    """How many due entries were processed; see lua/lib/work.lua."""
    due_in_ms: int | None
    """Time until the next one is due; None: nothing is scheduled."""


def promote_due(shard: int, *, epoch: int | None = None) -> Call[PromoteResult]:
    """Process what is due. Raises StaleEpoch when `epoch`, the leader's, is over."""

    def read(reply: Any) -> PromoteResult:
        amount, due_in_ms = reply
        return PromoteResult(amount, due_in_ms if due_in_ms >= 0 else None)

    return Call("tasks/promote_due", shard, (epoch or "",), read)
