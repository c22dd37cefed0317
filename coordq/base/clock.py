"""Reads the time, as the only module that does. Leases in Redis depend on Redis's clock."""

from __future__ import annotations

import sys
import time
from datetime import date, datetime
from functools import partial
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

_MONOTONIC_CLOCK: Final = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)  # macOS, Linux
monotonic: Final = partial(time.clock_gettime, _MONOTONIC_CLOCK)
"""Seconds on a clock that never steps, for waiting and measuring.

It is the clock of `time.monotonic`, read in a way that freezegun and time-machine leave alone.
"""
thread_time: Final = time.thread_time
"""Seconds of CPU time that this thread has used."""
SKEW_MAX_MS: Final = 250
"""The local clock is used as it is if it differs from Redis's by at most this."""
_LEASE_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # Linux, macOS

_monotonic_offset_ms: int | None = None
"""Redis's time minus the monotonic one; None while this machine's clock can be trusted."""

STANDARD_READERS: Final[dict[object, type]] = {datetime.now: datetime, date.today: date}
"""The functions with which applications read the date, and the types that they return."""


def lease_time() -> float:
    """Returns seconds on a steady clock that, unlike `monotonic`, runs during a suspend."""
    return time.clock_gettime(_LEASE_CLOCK)


def keep_timers_running(loop: AbstractEventLoop) -> None:
    """Gives an event loop the real time if freezegun is loaded, which would stop its timeouts."""
    import asyncio

    # A loop with a clock of its own, such as uvloop, is not affected.
    if "freezegun" not in sys.modules or type(loop).time is not asyncio.BaseEventLoop.time:
        return
    if "time" in vars(loop):  # it was replaced before
        return
    # Its time goes on from where it is, since timers may have been set by the frozen clock.
    ahead_s = loop.time() - monotonic()
    vars(loop)["time"] = lambda: monotonic() + ahead_s


def now_ms() -> int:
    """Returns milliseconds since 1970 by this machine's clock, for display only."""
    return time.time_ns() // 1_000_000


def redis_now_ms() -> int:
    """Returns milliseconds since 1970 by the clock of the Redis that was connected last."""
    offset_ms = _monotonic_offset_ms
    if offset_ms is None:
        return time.time_ns() // 1_000_000
    return int(monotonic() * 1000) + offset_ms


def sync_with_redis(redis_ms: int, *, asked_ms: int) -> bool:
    """Sets `redis_now_ms` by a time that Redis has just sent. Returns whether it jumped back.

    Args:
        asked_ms: `now_ms` before the request.
    """
    global _monotonic_offset_ms  # noqa: PLW0603 - the clock is process-wide state
    before_ms = redis_now_ms()
    is_right = asked_ms - SKEW_MAX_MS <= redis_ms <= now_ms() + SKEW_MAX_MS
    may_be_frozen_later = "freezegun" in sys.modules or "time_machine" in sys.modules
    if is_right and not may_be_frozen_later:
        _monotonic_offset_ms = None
    else:  # not an offset to the local clock, which may be changed at any time
        true_ms = now_ms() if is_right else redis_ms
        _monotonic_offset_ms = true_ms - int(monotonic() * 1000)
    return before_ms - redis_now_ms() > SKEW_MAX_MS
