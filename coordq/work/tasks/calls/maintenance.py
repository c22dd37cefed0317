"""Calls that delete old data and make due tasks ready, one page at a time."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from coordq.engine.call import (
    SMALL_PAGE,
    Call,
    NamedArguments,
    named_call,
    paged,
    read_into,
    sum_of_pages,
)


@dataclass(frozen=True, slots=True)
class TaskCleanupPage:
    """The number of items that one `cleanup` call deleted."""

    dead_letters: int
    events: int
    """The number of entries trimmed from the event stream."""
    ready_lists: int
    """The number of ready index entries removed because their ready lists no longer exist."""
    cursor: bytes
    """Where the next page begins; empty after the last one."""


def cleanup(
    shard: int,
    cursor: bytes = b"",
    *,
    dead_ms: int = 0,
    events_ms: int = 0,
    limit: int = SMALL_PAGE,
    epoch: int | None = None,
) -> Call[TaskCleanupPage]:
    """Deletes a page of expired dead letters, old events and stale index entries.

    Args:
        shard: The number of the shard.
        cursor: Where the last page ended.
        dead_ms: The age at which dead letters are deleted, or 0 for never.
        events_ms: The age at which events are deleted, or 0 for never.
        limit: How many dead letters to check.
        epoch: The leader's epoch, or None. Running the call raises StaleEpoch if a newer leader has
            taken over.
    """
    args: NamedArguments = {
        "epoch": "" if epoch is None else epoch,
        "dead_ms": dead_ms,
        "events_ms": events_ms,
        "cursor": cursor,
        "limit": limit,
    }
    return named_call("tasks/cleanup", shard, args, read_into(TaskCleanupPage), raw=True)


def trim_results(shard: int) -> Call[bool]:
    """Deletes a page of old results for which there is no room. Returns whether more may remain."""
    return Call("tasks/trim_results", shard, (), bool)


def remove_unused_queues(
    shard: int, action: str, names: Iterable[str] = (), *, unused_ms: int = 0, epoch: int
) -> Call[set[str]]:
    """Finds or removes unused queues, up to 100 per call.

    The header of the Lua script explains the values of `action`.
    """
    script = "tasks/remove_unused_queues"
    args = (epoch, action, unused_ms, " ".join(names))
    return Call(script, shard, args, lambda reply: set(reply[1]), paged=True)


@dataclass(frozen=True, slots=True)
class PromoteResult:
    """The result of one `promote_due` call."""

    count: int
    """The number of due timers that were processed. See lua/lib/work.lua."""
    due_in_ms: int | None
    """The time until the shard's next timer is due, or None if there is no timer."""


def promote_due(shard: int, *, epoch: int | None = None) -> Call[PromoteResult]:
    """Processes a page of due timers, making scheduled tasks ready and ending overdue ones.

    Raises StaleEpoch if the leader's `epoch` is outdated.
    """

    def read(reply: Any) -> PromoteResult:
        amount, due_in_ms = reply
        return PromoteResult(amount, due_in_ms if due_in_ms >= 0 else None)

    return Call("tasks/promote_due", shard, (epoch or "",), read)


def purge_results(shard: int, *, queue: str, name: str, before_ms: int) -> Call[int]:
    """Deletes matching succeeded and cancelled tasks. The reply is the number deleted."""
    args: NamedArguments = {"queue": queue, "name": name, "before_ms": before_ms}
    return paged("tasks/purge_results", shard, args, sum_of_pages)
