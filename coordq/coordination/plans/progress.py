"""The progress of a plan: how much is done, when the rest is expected, and its milestones.

The forecast assumes that every item starts as soon as the items in its `after`
are done, and that an agent is free to do it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from graphlib import CycleError, TopologicalSorter
from itertools import islice
from statistics import fmean
from typing import Any, Final

from coordq.base.durations import format_duration
from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import check_shape, read_each, read_ms
from coordq.coordination.plans.milestones import PlanMilestone, milestones

MILESTONES_MAP: Final = "coordq.milestones"
"""The shared map that holds a plan's milestones, as name -> {"needs": item IDs, "by": ms}."""
REASONS_MAX: Final = 20
_LOST: Final = {"failed": "has failed", "cancelled": "was cancelled"}


@dataclass(frozen=True, slots=True)
class ItemForecast:
    """What a forecast needs to know about an item."""

    status: str
    fraction: float = 0.0
    estimate_ms: float | None = None
    left_ms: float | None = None
    """The remaining duration once the item can run, or None if unknown."""
    after: tuple[str, ...] = ()
    waits_for: tuple[str, ...] = ()
    """The blockers that the item's task has reported."""


@dataclass(frozen=True, slots=True)
class PlanProgress(JSONFields):
    """A plan's overall progress. Cancelled items count only in `statuses`."""

    total: int
    done: int
    statuses: dict[str, int]
    """How many items have each status."""
    fraction: float
    """The progress of all items from 0 to 1, weighted by their estimates.

    An item without an estimate has the average weight.
    """
    expected_ms: int | None
    """The expected end in milliseconds since 1970. None if unknown, or if all items are done."""
    milestones: tuple[PlanMilestone, ...]
    """The plan's milestones, earliest target date first."""
    stopped: str = ""
    """Why the plan's last run has ended before all items were done, or "" if it has not."""


def compute_plan_progress(
    items: Mapping[str, ItemForecast],
    declared: Mapping[str, Any],
    *,
    now_ms: int,
    stopped: str = "",
) -> PlanProgress:
    """Returns the progress of a plan.

    Args:
        items: The forecast of each item, by id.
        declared: The content of MILESTONES_MAP. Invalid entries are skipped.
        stopped: Why nothing starts the items any more. Then no end is expected.
    """
    forecast = _PlanForecast(items, now_ms)
    if stopped:
        forecast.expected.clear()
    counted = {key: item for key, item in items.items() if item.status != "cancelled"}
    usual = fmean([item.estimate_ms for item in counted.values() if item.estimate_ms] or [1])
    weights = [item.estimate_ms or usual for item in counted.values()]
    shares = [1 if item.status == "done" else item.fraction for item in counted.values()]
    ends = [forecast.expected.get(key, 0) for key, item in counted.items() if item.status != "done"]
    states = {key: item.status for key, item in items.items()}
    listed = read_each("milestone", _read_milestone, sorted(declared.items()))
    dated = milestones(listed, states, now_ms=now_ms, expected_ms=forecast.expected)
    return PlanProgress(
        total=len(counted),
        done=len(counted) - len(ends),
        statuses=dict(Counter(item.status for item in items.values())),
        fraction=fmean(shares, weights) if counted else 0.0,
        expected_ms=max(ends) if ends and all(ends) else None,
        milestones=tuple(map(forecast.explain, dated)),
        stopped=stopped if ends else "",
    )


def _read_milestone(name: str, stored: Any) -> dict[str, Any]:
    return {"name": name, "needs": check_shape(stored["needs"], [str]), "by": read_ms(stored["by"])}


class _PlanForecast:
    """Predicts when each unfinished item will end, and explains why milestones are at risk."""

    def __init__(self, items: Mapping[str, ItemForecast], now_ms: int) -> None:
        self._items = items
        self._now_ms = now_ms
        self._done = {key for key, item in items.items() if item.status == "done"}
        self._before = {
            key: [other for other in item.after if other not in self._done]
            for key, item in items.items()
            if key not in self._done
        }
        self._ordered: set[str] = set()
        self.expected: dict[str, int] = {}
        sorter = TopologicalSorter(self._before)
        with suppress(CycleError):  # If there is a cycle, still sort the items it does not block.
            sorter.prepare()
        while ready := sorter.get_ready():
            self._ordered.update(ready)
            for key in ready:
                self._expect(key)
            sorter.done(*ready)

    def _expect(self, key: str) -> None:
        if self._obstacle(key) or (left_ms := self._items[key].left_ms) is None:
            return
        if all(other in self.expected for other in self._before[key]):
            ends = (self.expected[other] for other in self._before[key])
            self.expected[key] = max(ends, default=self._now_ms) + round(left_ms)

    def _obstacle(self, key: str) -> str:
        """Returns why an item cannot proceed, or "" if it can."""
        item = self._items.get(key)
        if item is None:
            return f"{key} is not in the plan"
        if item.status in _LOST:
            return f"{key} {_LOST[item.status]}"
        if item.status == "blocked":
            return ": ".join(filter(None, (f"{key} is blocked", ", ".join(item.waits_for))))
        return "" if key in self._ordered else f"{key} waits for items that wait for each other"

    def explain(self, milestone: PlanMilestone) -> PlanMilestone:
        """Returns a copy of `milestone` with `at_risk` and `reasons` filled in."""
        needed = [key for key in milestone.needs if key not in self._done]
        seen = set(needed)
        for key in needed:  # The list grows to include indirect dependencies.
            needed.extend([other for other in self._before.get(key, ()) if other not in seen])
            seen.update(self._before.get(key, ()))
        risks = list(islice(self._risks(milestone.by_ms, needed), REASONS_MAX))
        unknown = [
            f"{key} has no estimate"
            for key in needed
            if not self._obstacle(key) and self._items[key].left_ms is None
        ]
        return replace(milestone, at_risk=bool(risks), reasons=(*risks, *unknown)[:REASONS_MAX])

    def _risks(self, by_ms: int, needed: list[str]) -> Iterator[str]:
        if needed and 0 < by_ms < self._now_ms:
            yield f"its date passed {format_duration(self._now_ms - by_ms)} ago"
        yield from filter(None, map(self._obstacle, needed))
        for key in needed:
            if by_ms and (late_ms := self.expected.get(key, 0) - by_ms) > 0:
                yield f"{key} is expected {format_duration(late_ms)} after the date"
