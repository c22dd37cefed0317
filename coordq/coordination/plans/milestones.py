"""Milestones of a plan: the items that they need, their dates and their status."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

MilestoneStatus = Literal["reached", "on-time", "late", "open", "missed"]

_LOST: Final = ("failed", "cancelled")


@dataclass(frozen=True, slots=True)
class PlanMilestone:
    """A milestone of a plan, with its status. `needs` and `blockers` contain item IDs."""

    name: str
    needs: tuple[str, ...]
    """The IDs of the items that must be done to reach the milestone."""
    done: int
    """How many of the needed items are done."""
    status: MilestoneStatus
    """One of the following values.

    - "reached": All needed items are done.
    - "on-time" or "late": The expected time is before or after the target date.
    - "open": The expected time or the target date is unknown.
    - "missed": The date has passed, or a needed item has failed or was cancelled.
    """
    by_ms: int = 0
    """The target date in milliseconds since 1970, or 0 if there is none."""
    expected_ms: int = 0
    """When the milestone is expected to be reached, in milliseconds since 1970; 0 if unknown."""
    blockers: tuple[str, ...] = ()
    """The IDs of the items that hold up the milestone.

    These are the needed items that failed or were cancelled. If there are none, all unfinished
    needed items are listed.
    """
    at_risk: bool = False
    """Whether the milestone is late or missed, or depends on an item that is stuck."""
    reasons: tuple[str, ...] = ()
    """Up to 20 reasons why the milestone is at risk or has no expected time."""

    def to_json(self) -> dict[str, Any]:
        """Returns the milestone as plain JSON."""
        return {
            "name": self.name,
            "needs": list(self.needs),
            "done": self.done,
            "total": len(self.needs),
            "status": self.status,
            "by_ms": self.by_ms or None,
            "expected_ms": self.expected_ms or None,
            "blockers": list(self.blockers),
            "at_risk": self.at_risk,
            "reasons": list(self.reasons),
        }


def milestones(
    declared: Iterable[Mapping[str, Any]],
    states: Mapping[str, str],
    *,
    now_ms: int,
    expected_ms: Mapping[str, int] | None = None,
) -> tuple[PlanMilestone, ...]:
    """Returns the milestones of a plan, the earliest date first.

    Args:
        declared: The `name`, `needs` and `by` of each milestone.
        states: The status of each item, by id.
        expected_ms: When each unfinished item is expected to end.
    """
    reports = [_milestone(milestone, states, now_ms, expected_ms or {}) for milestone in declared]
    return tuple(sorted(reports, key=lambda milestone: (milestone.by_ms == 0, milestone.by_ms)))


def _milestone(
    facts: Mapping[str, Any], states: Mapping[str, str], now_ms: int, expected: Mapping[str, int]
) -> PlanMilestone:
    needs = tuple(facts["needs"])
    by_ms = int(facts.get("by") or 0)
    unreached = [key for key in needs if states.get(key) != "done"]
    lost = tuple(key for key in unreached if states.get(key) in _LOST)
    known = all(key in expected for key in unreached)
    when_ms = max((expected[key] for key in unreached), default=0) if known else 0
    status: MilestoneStatus
    if not unreached:
        status = "reached"
    elif lost or (by_ms and now_ms > by_ms):
        status = "missed"
    elif not by_ms or not when_ms:
        status = "open"
    else:
        status = "late" if when_ms > by_ms else "on-time"
    return PlanMilestone(
        name=str(facts["name"]),
        needs=needs,
        done=len(needs) - len(unreached),
        status=status,
        by_ms=by_ms,
        expected_ms=0 if lost else when_ms,
        blockers=lost or tuple(unreached),
    )
