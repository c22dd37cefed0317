"""Quorum sizes, and whether the reachable workers may decide for the fleet.

The quorum shrinks with the number of reachable workers, so that decisions remain possible. But it
is at least a majority of all members, so that two halves never both decide.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Final, Literal

QUORUM_SHARE: Final = 2 / 3
"""The share of the reachable workers that makes a quorum."""

OnMinority = Literal["auto", "read-only", "continue"]


@dataclass(frozen=True, slots=True)
class QuorumStatus:
    """How much of the fleet can be reached."""

    known: int
    """The fleet size: the number of known workers, unless the operator has set an expected size."""
    reachable: int
    zones: int = 1
    """The number of zones with members."""
    expected: bool = False
    """Whether the fleet size in `known` was set by the operator, rather than counted."""

    @property
    def majority(self) -> int:
        """The smallest number of workers that forms a majority."""
        return self.known // 2 + 1

    @property
    def quorum(self) -> int:
        """The quorum size: two thirds of the reachable workers, but at least `majority`."""
        # Round first, so that floating-point error cannot push an exact result up by one.
        return max(self.majority, math.ceil(round(self.reachable * QUORUM_SHARE, 9)))

    @property
    def minority(self) -> bool:
        """Whether most of the fleet cannot be reached.

        This is False if all workers are in one zone, because a single zone cannot be partitioned.
        That exception does not apply if the operator has set an expected fleet size.
        """
        if self.known == 0 or (self.zones < 2 and not self.expected):  # noqa: PLR2004 - two sides
            return False
        return self.reachable < self.majority

    def to_json(self) -> dict[str, Any]:
        """Returns the numbers as plain JSON."""
        return {
            "known": self.known,
            "expected": self.known if self.expected else None,
            "reachable": self.reachable,
            "quorum": self.quorum,
            "minority": self.minority,
        }


def must_stop(status: QuorumStatus, on_minority: OnMinority, *, replicas_missing: bool) -> bool:
    """Returns whether the fleet must become read-only.

    Args:
        replicas_missing: Whether Redis has lost replicas. A lost replica may have been promoted to
            a second primary, which the unreachable workers could be using. If no replica is
            missing, that cannot have happened, so `on_minority="auto"` keeps the fleet writable.
    """
    if on_minority == "continue" or not status.minority:
        return False
    return on_minority == "read-only" or replicas_missing
