"""Scheduled tasks become ready when they are due, even when no worker claims anything."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordq.engine.call import Call


@dataclass(frozen=True, slots=True)
class PromoteResult:
    """What one call did."""

    count: int
    """How many due entries were processed, at most 100."""
    due_in_ms: int | None
    """Time until the next one is due; None: nothing is scheduled."""


def promote_due(shard: int, *, epoch: int | None = None) -> Call[PromoteResult]:
    """Process what is due. Raises StaleEpoch when `epoch`, the leader's, is over."""

    def read(reply: Any) -> PromoteResult:
        amount, due_in_ms = reply
        return PromoteResult(amount, due_in_ms if due_in_ms >= 0 else None)

    return Call("work/promote_due", shard, (epoch or "",), read)
