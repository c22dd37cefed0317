"""The first page: what needs attention, the totals, and charts of the last hour or day."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from coordq.engine.call import chunks
from coordq.interfaces.dashboard.page import Action, Context, Page, Visit
from coordq.interfaces.rq_jobs import stats_with_jobs

if TYPE_CHECKING:
    from coordq.work.tasks.queues.history import MinuteCounts

SLOW_MS: Final = 30_000
"""A queue needs attention when a task has been ready for so long."""
BARS: Final = 60
LATEST_FLOWS: Final = 5


def _overview(visit: Visit) -> Context:
    client = visit.client
    minutes = 24 * 60 if visit.params["range"] == "day" else 60
    stats = visit.shared(stats_with_jobs, client)
    waiting = [one for one in stats.queues if one.ready or one.paused or one.max_backlog]
    waiting.sort(key=lambda queue: -(queue.oldest_ready_ms or 0))
    slow_ms = SLOW_MS if stats.workers else 0
    periods = chunks(visit.shared(client.queues.history, minutes), minutes // BARS)
    return {
        "stats": stats,
        "paused": [queue for queue in waiting if queue.paused],
        "full": [queue for queue in waiting if queue.is_full],
        "slow": [one for one in waiting if not one.paused and (one.oldest_ready_ms or 0) > slow_ms],
        "limits": [one for one in visit.shared(client.limits.list) if one.waiting],
        "fleet": visit.shared(client.fleet.status),
        "approvals": visit.shared(client.tasks.approvals),
        "breakers": [one for one in visit.shared(client.breakers.list) if one.state == "open"],
        "schedules": [one for one in visit.shared(client.schedules.list) if one.problem],
        "flows": visit.shared(client.flows.list, limit=LATEST_FLOWS),
        "bars": [_bar(period) for period in periods],
    }


def _bar(period: Sequence[MinuteCounts]) -> Context:
    started = sum(one.started for one in period)
    waited_ms = sum((one.wait_ms or 0) * one.started for one in period)
    return {
        "start_ms": period[0].start_ms,
        "succeeded": sum(one.succeeded for one in period),
        "failed": sum(one.failed for one in period),
        "started": started,
        "waited_ms": waited_ms,
        "wait_ms": waited_ms / max(1, started),
    }


PAGES: Final = (Page("/", "Overview", "overview.html", _overview),)
ACTIONS: Final[dict[str, Action]] = {}
