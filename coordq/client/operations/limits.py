"""Operations on limits, shared by both clients. Each shard keeps all limits."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from coordq.client.operations.operation import Operation, chunks
from coordq.errors import InvalidInput, NotFound
from coordq.number_validation import is_number
from coordq.work.limits import store
from coordq.work.limits.limit import PERIOD_MAX_S, Limit, encode_limit_name
from coordq.work.limits.store import LimitView
from coordq.work.shards.placement import LIMITS_SHARD


def set_limit(shards: int, made: Limit) -> Operation[LimitView]:
    """Creates or changes a limit, and starts the tasks that it lets go now."""
    for shard in range(shards):
        yield store.set_limit(shard, made, shards=shards)
    yield from _wake(shards, made.name)
    return (yield from get(shards, made.name))


def _wake(shards: int, name: str) -> Operation[None]:
    for shard in range(shards):
        cursor: str = yield store.release_waiting(shard, name)
        while cursor != "0":
            cursor = yield store.release_waiting(shard, name, cursor)


def list_limits(shards: int, *slots: str) -> Operation[list[LimitView]]:
    """Reads these limits, or all that are set, paused or waited for."""
    parts: list[LimitView] = yield store.get_limits(LIMITS_SHARD, *slots)
    known = {part.slot for part in parts}
    for shard in range(1, shards):
        parts += yield store.get_limits(shard, *slots)
    for some in chunks(sorted({part.slot for part in parts} - known)):
        parts[:0] = yield store.get_limits(LIMITS_SHARD, *map(encode_limit_name, some))
    return store.merge_limits(parts)


def get(shards: int, name: str) -> Operation[LimitView]:
    """Reads one limit, or one key of it.

    Raises NotFound (limit-not-found), InvalidInput (invalid-limit, invalid-name).
    """
    view: LimitView
    (view,) = yield from list_limits(shards, encode_limit_name(name))
    if view.limit is None and view.paused_ms == 0 and not view.waiting:
        raise (yield from _unknown(shards, name))
    return view


def _unknown(shards: int, name: str) -> Operation[NotFound]:
    views = yield from list_limits(shards)
    names = ", ".join(view.slot for view in views if view.is_exact) or "none yet"
    return NotFound(
        f"There is no limit {name!r}; there are: {names[:500]}.", code="limit-not-found", name=name
    )


def delete_limit(shards: int, name: str) -> Operation[None]:
    """Deletes a limit, and starts the tasks that waited for it.

    Raises NotFound (limit-not-found).
    """
    slot = encode_limit_name(name)
    known = False
    for shard in range(shards):
        known = (yield store.delete_limit(shard, slot)) or known
    yield from _wake(shards, slot)
    if not known:
        raise (yield from _unknown(shards, name))


def pause(shards: int, name: str, seconds: float | timedelta | None) -> Operation[None]:
    """Starts no task under a limit for some time. None: until it is resumed."""
    slot, ms = encode_limit_name(name), _ms(seconds)
    for shard in range(shards):
        yield store.pause_limit(shard, slot, ms)


def resume(shards: int, name: str) -> Operation[None]:
    """Ends a pause, if there is one."""
    slot = encode_limit_name(name)
    for shard in range(shards):
        yield store.pause_limit(shard, slot, 0)
    yield from _wake(shards, slot)


def _ms(seconds: Any) -> int | None:
    if seconds is None:
        return None
    length = seconds.total_seconds() if isinstance(seconds, timedelta) else seconds
    if not is_number(length, 0, PERIOD_MAX_S) or length == 0:
        raise InvalidInput(
            f"A limit cannot be paused for {seconds!r}: give seconds or a timedelta, up to a year; "
            "without any it is paused until it is resumed.",
            code="invalid-limit",
            field="seconds",
        )
    return max(1, round(length * 1000))
