"""Queues, with their limits and tenants."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from coordq.base.wording import pluralize
from coordq.interfaces.dashboard.page import Action, Context, Page, Question, Slice, Visit
from coordq.interfaces.dashboard.pages.selection import SELECTED_MAX, ask_about, confirmed_ids
from coordq.interfaces.text_format import describe_dependents


def _queues(visit: Visit) -> Context:
    client = visit.client
    stats = visit.shared(client.stats)
    queues = [queue for queue in stats.queues if visit.matches(queue.name)]
    if visit.params["sort"] == "backlog":
        queues.sort(key=lambda queue: -queue.backlog)
    elif visit.params["sort"] == "oldest":
        queues.sort(key=lambda queue: -(queue.oldest_ready_ms or 0))
    return {
        "queues": visit.slice(queues),
        "limits": visit.slice(visit.shared(client.limits.list), "limits"),
        "tenants": _tenants(visit),
    }


def _tenants(visit: Visit) -> Slice[Any]:
    """Counts the backlogs of only the tenants that are shown."""
    tenants = visit.client.tenants
    page = visit.slice(visit.shared(tenants._read_names), "tenants")  # noqa: SLF001 - internal API
    if not page.rows:
        return page
    rows: Any = visit.shared(tenants._read_tenants, *page.rows, scheduled=False)  # noqa: SLF001 - internal API
    return replace(page, rows=rows)


def _pause(visit: Visit) -> str:
    queue = visit.client.queues.pause(visit.params["queue"])
    return f"Paused the queue {queue.name}. Its running tasks continue."


def _resume(visit: Visit) -> str:
    return f"Resumed the queue {visit.client.queues.resume(visit.params['queue']).name}."


def _backlog_ids(visit: Visit) -> list[str]:
    return visit.client.queues.backlog_ids(visit.params["queue"])


def _ask_purge(visit: Visit) -> Question:
    ids = _backlog_ids(visit)
    text = (
        "All ready, scheduled and held tasks are cancelled, and cannot be retried. "
        f"It has {len(ids):,} of them now."
    )
    text += describe_dependents(len(visit.client.queues.dependent_ids(ids[:SELECTED_MAX])))
    title = f"Purge the queue {visit.params['queue']}?"
    return replace(ask_about("Cancel", "task", ids, text), title=title, button="Purge the queue")


def _purge(visit: Visit) -> str:
    done = visit.client.queues.purge(visit.params["queue"], confirmed_ids(visit, _backlog_ids))
    return f"Cancelled {pluralize(done, 'task')}."


PAGES: Final = (Page("/queues", "Queues", "queues.html", _queues),)
ACTIONS: Final = {
    "pause-queue": Action(_pause),
    "resume-queue": Action(_resume),
    "purge-queue": Action(_purge, _ask_purge),
}
