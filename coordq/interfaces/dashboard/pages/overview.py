"""The first page: what needs attention, the totals, and charts of the last hour or day."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from coordq.base.clock import redis_now_ms
from coordq.engine._sync.durability_setting import read_status
from coordq.engine.call import chunks
from coordq.interfaces.dashboard.page import Action, Context, Page, Visit
from coordq.interfaces.rq_jobs import stats_with_jobs

if TYPE_CHECKING:
    from coordq.work.tasks.history.stats import TaskNameStats
    from coordq.work.tasks.queues.history import MinuteCounts

SLOW_MS: Final = 30_000
"""A queue needs attention when a task has been ready for so long."""
DAY_MS: Final = 86_400_000
BARS: Final = 60
LATEST_FLOWS: Final = 5


def _overview(visit: Visit) -> Context:
    client = visit.client
    minutes = 24 * 60 if visit.params["range"] == "day" else 60
    stats = visit.shared(stats_with_jobs, client)
    waiting = [queue for queue in stats.queues if queue.ready or queue.paused or queue.max_backlog]
    waiting.sort(key=lambda queue: -(queue.oldest_ready_ms or 0))
    # Without workers, any ready task needs attention.
    slow_ms = SLOW_MS if stats.workers else 0
    periods = chunks(visit.shared(client.queues.history, minutes), minutes // BARS)
    return {
        "stats": stats,
        "paused": [queue for queue in waiting if queue.paused],
        "full": [queue for queue in waiting if queue.is_full],
        "slow": [
            queue
            for queue in waiting
            if not queue.paused and (queue.oldest_ready_ms or 0) > slow_ms
        ],
        "full_channels": visit.shared(client.bus.full_channels),
        "limits": [limit for limit in visit.shared(client.limits.list) if limit.waiting],
        "durability": visit.shared(read_status, client.engine),
        "fleet": visit.shared(client.fleet.status),
        "losses": [loss for loss in visit.shared(client.fleet.data_losses) if loss.is_recent],
        "approvals": visit.shared(client.tasks.approvals),
        "breakers": [
            breaker for breaker in visit.shared(client.breakers.list) if breaker.state == "open"
        ],
        "schedules": [
            schedule for schedule in visit.shared(client.schedules.list) if schedule.problem
        ],
        "flows": visit.shared(client.flows.list, limit=LATEST_FLOWS),
        "regressions": _regressions(visit),
        "deploys": visit.shared(client.history.deploys),
        "bars": [_bar(period) for period in periods],
    }


def _regressions(visit: Visit) -> list[TaskNameStats]:
    """Returns the tasks that a release has made worse. Only a deploy in the last day can have."""
    history = visit.client.history
    deploys = visit.shared(history.deploys)
    if not deploys or deploys[-1].at_ms < redis_now_ms() - DAY_MS:
        return []
    return [one for one in visit.shared(history.stats, "day") if one.regression]


def _bar(period: Sequence[MinuteCounts]) -> Context:
    """Adds up some minutes for one bar of the charts."""
    started = sum(minute.started for minute in period)
    waited_ms = sum((minute.wait_ms or 0) * minute.started for minute in period)
    return {
        "start_ms": period[0].start_ms,
        "succeeded": sum(minute.succeeded for minute in period),
        "failed": sum(minute.failed for minute in period),
        "started": started,
        "waited_ms": waited_ms,
        "wait_ms": waited_ms / max(1, started),
    }


PAGES: Final = (Page("/", "Overview", "overview.html", _overview),)
ACTIONS: Final[dict[str, Action]] = {}
