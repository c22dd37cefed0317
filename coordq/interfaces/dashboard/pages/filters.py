"""Converts between URL parameters and the filters for tasks and dead letters."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from coordq.base.clock import redis_now_ms
from coordq.base.durations import is_compact_date, parse_duration
from coordq.errors import InvalidOption
from coordq.interfaces.dashboard.page import PAGE_SIZE, Context, Params, Visit
from coordq.interfaces.masking import mask_tasks
from coordq.work.tasks.listing.model import TaskPage

SCANNED_MAX: Final = 10_000
"""How many tasks are scanned to fill one page. The user can then choose to search further."""


def read_filters(params: Params, *extra_names: str) -> dict[str, Any]:
    """Returns the filters that are set, as the client's methods take them."""
    names = ("queue", "name", "tenant", "since", "until", *extra_names)
    filters: dict[str, Any] = {}
    for name in names:
        if text := params[name].strip():
            filters[name] = _parse_time(text) if name in ("since", "until") else text
    return filters


def paging(visit: Visit) -> dict[str, Any]:
    """Returns the pagination arguments for the client's `list` methods."""
    cursor = visit.params["cursor"] or None
    return {"limit": PAGE_SIZE, "cursor": cursor, "max_scanned": SCANNED_MAX}


def task_list(visit: Visit, page: TaskPage, filters: dict[str, Any]) -> Context:
    """Returns a page of tasks and the next page's link, for the `cursor_pager` macro."""
    following = page.cursor and visit.url(cursor=page.cursor, **fixed_times(filters))
    return {"tasks": mask_tasks(visit.client, page), "scanned": page.scanned, "next": following}


def fixed_times(filters: dict[str, Any]) -> dict[str, str]:
    """Returns the `since` and `until` filters as ISO timestamps, for use in a URL.

    Unlike a relative time such as "2h", a timestamp still means the same when the link is clicked.
    """
    return {name: filters[name].isoformat() for name in ("since", "until") if name in filters}


def _parse_time(text: str) -> datetime:
    """Parses an ISO date (UTC by default), or an age such as "15m"."""
    with suppress(ValueError, OverflowError, OSError):
        if not is_compact_date(text) and (age_s := parse_duration(text)) is not None:
            return datetime.fromtimestamp(redis_now_ms() / 1000 - age_s, UTC)
        moment = datetime.fromisoformat(text)
        return moment if moment.tzinfo else moment.replace(tzinfo=UTC)
    message = f"{text!r:.80} is not a time. Give an age such as 15m, or 2026-01-31T12:00."
    raise InvalidOption(message, code="invalid-time")
