"""Milestones of a flow: the tasks that they need, their dates and their status."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

MilestoneStatus = Literal["reached", "on-time", "late", "open", "missed"]

_REACHED: Final = ("succeeded", "skipped")
_LOST: Final = ("failed", "cancelled")


@dataclass(frozen=True, slots=True)
class Milestone:
    """A milestone and its status."""

    name: str
    needs: tuple[str, ...]
    """The keys of the tasks that it needs."""
    done: int
    """How many of these succeeded or were skipped."""
    status: MilestoneStatus
    """reached; on-time or late, by the expected time; open without a date or an expected time;
    missed when the date has passed, or a task that it needs has become a dead letter."""
    by_ms: int = 0
    """Its date, in milliseconds since 1970; 0: none."""
    expected_ms: int = 0
    """When it is expected to be reached; 0: unknown."""
    blockers: tuple[str, ...] = ()
    """The keys of the tasks that failed, else of those that are not done."""

    def to_json(self) -> dict[str, Any]:
        """As plain JSON."""
        return {
            "name": self.name,
            "needs": list(self.needs),
            "done": self.done,
            "total": len(self.needs),
            "status": self.status,
            "by_ms": self.by_ms or None,
            "expected_ms": self.expected_ms or None,
            "blockers": list(self.blockers),
        }


def milestones(
    about: Mapping[str, Any],
    states: Mapping[str, str],
    *,
    now_ms: int,
    expected_ms: Mapping[str, int] | None = None,
) -> tuple[Milestone, ...]:
    """Returns the milestones of a flow, the earliest date first.

    Args:
        about: The flow's metadata, see CompiledFlow.
        states: By task key; "skipped" for a task that a condition left out.
        expected_ms: When each unfinished task is expected to end.
    """
    stored = about.get("milestones")
    listed = stored if isinstance(stored, list) else []
    reports = [_milestone(milestone, states, now_ms, expected_ms or {}) for milestone in listed]
    return tuple(sorted(reports, key=lambda milestone: (milestone.by_ms == 0, milestone.by_ms)))


def _milestone(
    facts: Mapping[str, Any], states: Mapping[str, str], now_ms: int, expected: Mapping[str, int]
) -> Milestone:
    needs = tuple(facts["needs"])
    by_ms = int(facts.get("by") or 0)
    unreached = [key for key in needs if states.get(key) not in _REACHED]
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
    return Milestone(
        name=str(facts["name"]),
        needs=needs,
        done=len(needs) - len(unreached),
        status=status,
        by_ms=by_ms,
        expected_ms=0 if lost else when_ms,
        blockers=lost or tuple(unreached),
    )
