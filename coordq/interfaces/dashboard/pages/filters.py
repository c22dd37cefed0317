"""The filters of tasks and dead letters, as they stand in a URL."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from coordq.base.clock import redis_now_ms
from coordq.base.durations import parse_duration
from coordq.errors import InvalidInput
from coordq.interfaces.dashboard.page import Params


def read_filters(params: Params, *more: str) -> dict[str, Any]:
    """Returns the filters that are set, as the client's methods take them."""
    names = ("queue", "name", "tenant", "since", "until", *more)
    given = {name: text for name in names if (text := params[name].strip())}
    return given | {name: _moment(given[name]) for name in ("since", "until") if name in given}


def fixed_times(filters: dict[str, Any]) -> dict[str, str]:
    """Returns the times of filters as parameters that mean the same moments later."""
    return {name: filters[name].isoformat() for name in ("since", "until") if name in filters}


def until_now(filters: dict[str, Any]) -> dict[str, Any]:
    """Returns filters that leave out what is added from now on."""
    return filters | {"until": min(filters.get("until", now := _now()), now)}


def _now() -> datetime:
    return datetime.fromtimestamp(redis_now_ms() / 1000, UTC)


def _moment(text: str) -> datetime:
    """Reads a date, which is in UTC unless it says otherwise, or how long ago something was."""
    try:
        if "-" not in text:
            return _now() - timedelta(seconds=parse_duration(text))
        moment = datetime.fromisoformat(text)
    except (ValueError, OverflowError):
        message = f"{text!r:.80} is not a time. Give an age such as 15m, or 2026-01-31T12:00."
        raise InvalidInput(message, code="invalid-time") from None
    return moment if moment.tzinfo else moment.replace(tzinfo=UTC)
