"""Pages with the runs, errors, durations and cost of each task name, as a table and as charts."""

from __future__ import annotations

from typing import Final

from coordq.base.clock import redis_now_ms
from coordq.base.names import check_choice
from coordq.interfaces.dashboard.page import Action, Context, Page, Visit
from coordq.work.tasks.history.stats import (
    RESOLUTIONS,
    SORT_KEYS,
    AttemptStats,
    Period,
    largest_first,
)


def _period(visit: Visit) -> Period:
    return "day" if visit.params["range"] == "day" else "hour"


def _statistics(visit: Visit) -> Context:
    sort = check_choice("sort", visit.params["sort"] or "runs", SORT_KEYS)
    found = largest_first(visit.shared(visit.client.history.stats, _period(visit)), sort)
    return {
        "period": _period(visit),
        "names": visit.slice([one for one in found if visit.matches(one.name)]),
        "regressions": [one for one in found if one.regression],
        "deploys": visit.shared(visit.client.history.deploys),
    }


def _one_name(visit: Visit) -> Context:
    period = _period(visit)
    by_name = {one.name: one for one in visit.shared(visit.client.history.stats, period)}
    stats = by_name.get(visit.params["name"])
    _, interval_ms, intervals = RESOLUTIONS[period]
    current = redis_now_ms() // interval_ms
    bars = []
    for number in range(current - intervals + 1, current + 1):
        start_ms = number * interval_ms
        counts = stats.intervals.get(start_ms) if stats else None
        bars.append(_bar(start_ms, counts or AttemptStats()))
    return {
        "period": period,
        "stats": stats,
        "bars": bars,
        "deploys": visit.shared(visit.client.history.deploys),
    }


def _bar(start_ms: int, counts: AttemptStats) -> Context:
    return {
        "start_ms": start_ms,
        "runs": counts.runs,
        "failed": counts.failed,
        "retries": counts.retries,
        "median_ms": counts.median_ms or 0,
        "p95_ms": counts.p95_ms or 0,
        "cost": counts.cost,
    }


PAGES: Final = (
    Page("/statistics", "Statistics", "statistics.html", _statistics),
    Page("/statistics/show", "Statistics of a task", "task_statistics.html", _one_name),
)
ACTIONS: Final[dict[str, Action]] = {}
