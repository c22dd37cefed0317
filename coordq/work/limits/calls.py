"""Calls that set, pause and read limits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import read_each
from coordq.engine.call import Call, paged
from coordq.work.limits.model import LIMITS_SHARD, UNIQUE_KEY_LIMIT, Limit, read_limit

ORDER_PAGE: Final = 50
"""The maximum number of task IDs in one call of `order_tasks` or `find_order_refusal`."""
_ANY_LIMIT: Final = b"*"


@dataclass(frozen=True, slots=True)
class LimitView(JSONFields):
    """The settings and the state of a limit, or of one of its keys, for all shards."""

    limiter: str
    """The limiter's name: `limit` or `limit:key`."""
    limit: Limit | None
    """The settings, or None if no limit is set.

    A limiter without settings can still be paused, and can have waiting tasks.
    """
    is_exact: bool
    """Whether the limit is set for this exact name, such as `api:acme`, rather than for `api`."""
    paused_ms: int | None
    """The remaining pause in milliseconds. 0 means not paused; None means paused until resumed."""
    running: int
    """How many tasks and steps hold a permit, including tasks awaiting a restart after a crash."""
    spent: float
    """The quota units spent or reserved in the current period.

    For a token bucket, these are the units that have not been refilled yet.
    """
    waiting: int
    """How many tasks and steps are waiting for this limiter."""
    tokens: int | None
    """How many starts the rate allows right now, or None if the limit has no rate."""
    next_start_ms: int | None
    """Milliseconds until the next task may start.

    0 means now. None means that a running task must end first, or that the limit must be resumed or
    set.
    """

    @property
    def is_unset(self) -> bool:
        """Whether tasks have to wait because the limit was never set."""
        is_built_in = self.limiter.partition(":")[0] == UNIQUE_KEY_LIMIT
        is_closed = self.next_start_ms is None and self.paused_ms is not None
        return self.limit is None and is_closed and not is_built_in


def _none_if_negative(number: int) -> int | None:
    return None if number < 0 else number


def read_limit_view(reply: list[Any]) -> LimitView:
    """Reads one limit from a reply of limits/get."""
    limiter, is_exact, text, paused_ms, running, spent, waiting, tokens, next_start_ms = reply
    name = unquote(limiter)
    name_without_key, _, _ = name.partition(":")
    return LimitView(
        limiter=name,
        limit=read_limit(name if is_exact else name_without_key, text),
        is_exact=is_exact == 1,
        paused_ms=_none_if_negative(paused_ms),
        running=running,
        spent=float(spent),
        waiting=waiting,
        tokens=_none_if_negative(tokens),
        next_start_ms=_none_if_negative(next_start_ms),
    )


def merge_limits(parts: list[LimitView]) -> list[LimitView]:
    """Merges per-shard views into one view per limiter, sorted by name.

    The views from shard 0 must come first in `parts`.
    """
    views: dict[str, LimitView] = {}
    for part in parts:
        old = views.get(part.limiter)
        views[part.limiter] = part if old is None else _add(old, part)
    return [views[limiter] for limiter in sorted(views)]


def _add(first: LimitView, second: LimitView) -> LimitView:
    """Combines two shards' views of the same limiter.

    Shard 0 stores the limiter's state, and other shards contribute only their waiting tasks. The
    exception is `UNIQUE_KEY_LIMIT`, for which each shard keeps its own state.
    """
    if first.limiter.partition(":")[0] != UNIQUE_KEY_LIMIT:
        return replace(first, waiting=first.waiting + second.waiting)
    pauses = (first.paused_ms, second.paused_ms)
    waits = [
        part.next_start_ms
        for part in (first, second)
        if part.waiting and part.next_start_ms is not None
    ]
    return replace(
        first,
        limit=first.limit or second.limit,
        paused_ms=None if None in pauses else max(filter(None, pauses), default=0),
        running=first.running + second.running,
        waiting=first.waiting + second.waiting,
        next_start_ms=min(waits, default=first.next_start_ms),
    )


def set_limit(
    shard: int, limit: Limit, *, shards: int = 1, expected: bytes = _ANY_LIMIT
) -> Call[bool]:
    """Sets a limit on one shard. The reply is False if the stored value is not `expected`.

    Args:
        expected: The stored value on which the update is based, or empty if there was no limit.
    """
    arguments = (limit.name, limit.to_redis(shards), expected)
    return Call("limits/set", shard, arguments, lambda reply: reply != -1)


def delete_limit(shard: int, name: str) -> Call[bool]:
    """Deletes a limit on one shard. The reply is whether the limit existed."""
    return Call("limits/set", shard, (name, "", _ANY_LIMIT), lambda reply: reply == 1)


def release_waiting(shard: int, name: str) -> Call[None]:
    """Lets the tasks that wait for a limit try again."""
    return paged("limits/release_waiting", shard, (name,), lambda _: None)


def order_tasks(name: str, ids: Sequence[str]) -> Call[None]:
    """Puts existing tasks in line under an `ordered=True` limit.

    Tasks that do not use the limit, or are already in line, are skipped.
    """
    return Call("limits/order_tasks", LIMITS_SHARD, (name, "give", *ids), lambda _: None)


def find_order_refusal(shard: int, name: str, ids: Sequence[str]) -> Call[tuple[str, str] | None]:
    """Finds a task that prevents setting `ordered=True`. The reply is its ID and the reason."""
    args = (name, "check", *ids)
    return Call("limits/order_tasks", shard, args, lambda reply: tuple(reply) if reply else None)


def pause_limit(shard: int, name: str, ms: int | None) -> Call[int | None]:
    """Pauses a limit for `ms` milliseconds. None pauses indefinitely, and 0 resumes the limit.

    The reply is the remaining pause in milliseconds, or None for an indefinite pause.
    """
    return Call("limits/pause", shard, (name, -1 if ms is None else ms), _none_if_negative)


def list_limiters(shard: int) -> Call[list[str]]:
    """Lists up to 1,000 limiters on one shard that are set, paused or have waiting tasks."""
    return Call("limits/get", shard, (), list)


def get_limits(shard: int, *limiters: str) -> Call[list[LimitView]]:
    """Reads one or more limits on one shard."""
    read = partial(read_each, "limit", read_limit_view)
    return Call("limits/get", shard, limiters, lambda reply: read(zip(reply[1:], strict=True)))


@dataclass(frozen=True, slots=True)
class LimitWait:
    """A ready task that waits for a limit."""

    position: int
    """How many waiting tasks are ahead of this task."""
    view: LimitView
    """The limiter that the task is waiting for."""

    @property
    def starts_in_ms(self) -> int | None:
        """The estimated time until the task starts, in milliseconds.

        It is None if a running task must end first, or if the limit is paused indefinitely.
        """
        view = self.view
        limit = self.view.limit
        if view.next_start_ms is None or limit is None or not limit.rate:
            return view.next_start_ms
        starts, period_s = limit.rate
        interval_s = period_s / starts
        return view.next_start_ms + round(1000 * interval_s * self.position)


@dataclass(frozen=True, slots=True)
class OrderedPlace:
    """A task's position in line under an `ordered=True` limit, among the tasks with its key."""

    key: str
    """The name of the ordered limiter: `limit` or `limit:key`."""
    before: int
    """How many unfinished tasks are ahead of this task."""
    behind: int
    first_id: str
    """The ID of the first task in line. All other tasks of this limiter wait for that task."""


def read_ordered_place(reply: Any) -> OrderedPlace | None:
    """Parses a task's position under an ordered limit, if any, from a tasks/get_task reply."""
    if not reply:
        return None
    limiter, before, total, first_id = reply
    key = unquote(limiter)
    return OrderedPlace(key, before, total - before - 1, first_id)


def read_limit_wait(reply: Any) -> LimitWait | None:
    """Parses the limit that a task is waiting for, if any, from a tasks/get_task reply."""
    if not reply:
        return None
    position, *view = reply
    return LimitWait(int(position), read_limit_view(view))
