"""Calls that set, pause and read limits."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import unquote

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import read_each
from coordq.engine.call import Call, paged
from coordq.work.limits.model import UNIQUE_KEY_LIMIT, Limit, read_limit


@dataclass(frozen=True, slots=True)
class LimitView(JSONFields):
    """The settings and the state of a limit, or of one of its keys, for all shards."""

    slot: str
    """`limit` or `limit:key`."""
    limit: Limit | None
    """None: no limit is set; but it is paused, or tasks still wait for an earlier one."""
    is_exact: bool
    """Whether it is set for exactly this name; otherwise it comes from the limit without a key."""
    paused_ms: int | None
    """0: not paused. None: until somebody resumes it."""
    running: int
    """How many tasks hold a slot; also those that run again after a crash."""
    spent: float
    """Units spent in the current period of the quota."""
    waiting: int
    """How many tasks wait for it."""
    tokens: int | None
    """How many may start now by the rate; None: it has no rate."""
    next_start_ms: int | None
    """Time until the next may start; 0: now. None: when a running one ends, or somebody resumes
    it."""


def _none_if_negative(number: int) -> int | None:
    return None if number < 0 else number


def read_limit_view(reply: list[Any]) -> LimitView:
    """Read one limit from a reply of limits/get."""
    slot, own, text, paused, held, spent, parked, tokens, wake = reply
    name = unquote(slot.decode())
    limit = read_limit(name if own else name.partition(":")[0], text)
    return LimitView(
        name,
        limit,
        own == 1,
        _none_if_negative(paused),
        held,
        float(spent),
        parked,
        _none_if_negative(tokens),
        _none_if_negative(wake),
    )


def merge_limits(parts: list[LimitView]) -> list[LimitView]:
    """Combine the parts that the shards hold, those of shard 0 first; sorted by name."""
    views: dict[str, LimitView] = {}
    for part in parts:
        old = views.get(part.slot)
        views[part.slot] = part if old is None else _add(old, part)
    return [views[slot] for slot in sorted(views)]


def _add(one: LimitView, other: LimitView) -> LimitView:
    if one.slot.partition(":")[0] != UNIQUE_KEY_LIMIT:  # shard 0 has its state
        return replace(one, waiting=one.waiting + other.waiting)
    pauses = (one.paused_ms, other.paused_ms)
    waits = [
        part.next_start_ms
        for part in (one, other)
        if part.waiting and part.next_start_ms is not None
    ]
    return replace(
        one,
        limit=one.limit or other.limit,
        paused_ms=None if None in pauses else max(filter(None, pauses), default=0),
        running=one.running + other.running,
        waiting=one.waiting + other.waiting,
        next_start_ms=min(waits, default=one.next_start_ms),
    )


def set_limit(shard: int, limit: Limit, *, shards: int = 1) -> Call[bool]:
    """Set a limit on one of `shards` shards. The reply is whether it replaced one."""
    return Call("limits/set", shard, (limit.name, limit.to_redis(shards)), lambda reply: reply == 1)


def delete_limit(shard: int, name: str) -> Call[bool]:
    """Delete a limit on one shard. The reply is whether there was one."""
    return Call("limits/set", shard, (name, ""), lambda reply: reply == 1)


def release_waiting(shard: int, name: str) -> Call[None]:
    """Let the tasks that wait for a limit try again."""
    return paged("limits/release_waiting", shard, (name,), lambda _: None)


def pause_limit(shard: int, name: str, ms: int | None) -> Call[int | None]:
    """Pause a limit for `ms`; None: until it is resumed; 0: resume it.

    The reply is how long it is paused now.
    """
    return Call("limits/pause", shard, (name, -1 if ms is None else ms), _none_if_negative)


def list_slots(shard: int) -> Call[list[str]]:
    """Name up to 1,000 limits of one shard that are set, paused or waited for."""
    return Call(
        "limits/get", shard, (), lambda reply: [one.decode(errors="replace") for one in reply]
    )


def get_limits(shard: int, *slots: str) -> Call[list[LimitView]]:
    """Read one or more limits on one shard."""
    return Call(
        "limits/get",
        shard,
        slots,
        lambda reply: read_each("limit", read_limit_view, zip(reply[1:], strict=True)),
    )


@dataclass(frozen=True, slots=True)
class LimitWait:
    """A ready task that waits for a limit."""

    position: int
    """How many of the tasks that wait there are before it."""
    view: LimitView
    """The limit."""

    @property
    def starts_in_ms(self) -> int | None:
        """Estimated time until it starts; None: that depends on other tasks, or on a pause."""
        view = self.view
        limit = self.view.limit
        if view.next_start_ms is None or limit is None:
            return view.next_start_ms
        step_s = limit.rate[1] / limit.rate[0] if limit.rate else 0.0
        return view.next_start_ms + round(1000 * step_s * self.position)


def read_limit_wait(reply: Any) -> LimitWait | None:
    """Read what tasks/get_task returns about it."""
    return LimitWait(int(reply[0]), read_limit_view(reply[1:])) if reply else None
