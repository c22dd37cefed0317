"""The only module that reads the time. Leases stored in Redis use Redis's clock instead."""

from __future__ import annotations

import sys
import time
from datetime import date, datetime
from functools import partial
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

# Use the same clock as `time.monotonic`: CLOCK_UPTIME_RAW on macOS, and CLOCK_MONOTONIC on Linux.
_MONOTONIC_CLOCK: Final = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
monotonic: Final = partial(time.clock_gettime, _MONOTONIC_CLOCK)
"""Returns seconds on a monotonic clock, for timeouts and measurements.

Unlike `time.monotonic`, which reads the same clock, it is not patched by freezegun or time-machine.
"""
thread_time: Final = time.thread_time
"""Seconds of CPU time that this thread has used."""
SKEW_MAX_MS: Final = 250
"""The local clock is used as it is if it differs from Redis's clock by at most this much."""
# Use Linux's CLOCK_BOOTTIME, which keeps running while the machine is suspended. macOS has no such
# constant, so it uses CLOCK_MONOTONIC.
_LEASE_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

_monotonic_offset_ms: int | None = None
"""Redis's time minus the monotonic time, or None while this machine's clock can be trusted."""

STANDARD_READERS: Final[dict[object, type]] = {datetime.now: datetime, date.today: date}
"""The return types of `datetime.now` and `date.today`, which have no type hints.

The types are needed when a handler runs one of these functions as a step.
"""


def lease_time() -> float:
    """Returns seconds on a monotonic clock that keeps running while the machine is suspended."""
    return time.clock_gettime(_LEASE_CLOCK)


def keep_timers_running(loop: AbstractEventLoop) -> None:
    """Makes an event loop use the real clock, because freezegun would stop the loop's timers."""
    import asyncio

    # Patch only loops that freezegun affects. A loop such as uvloop has its own clock.
    if "freezegun" not in sys.modules or type(loop).time is not asyncio.BaseEventLoop.time:
        return
    if "time" in vars(loop):  # The loop is already patched.
        return
    # Switch the loop to the real clock, with an offset so that the loop's time does not jump. A
    # jump would make existing timers fire at the wrong time.
    ahead_s = loop.time() - monotonic()
    vars(loop)["time"] = lambda: monotonic() + ahead_s


def now_ms() -> int:
    """Returns milliseconds since 1970 by this machine's clock, for display only."""
    return time.time_ns() // 1_000_000


def redis_now_ms() -> int:
    """Returns the Unix time in milliseconds according to the most recently connected Redis."""
    offset_ms = _monotonic_offset_ms
    if offset_ms is None:
        return time.time_ns() // 1_000_000
    return int(monotonic() * 1000) + offset_ms


def sync_with_redis(redis_ms: int, *, asked_ms: int) -> bool:
    """Calibrates `redis_now_ms` from Redis's time. Returns whether the clock jumped backwards.

    Args:
        asked_ms: The value of `now_ms` just before Redis was asked for the time.
    """
    global _monotonic_offset_ms  # noqa: PLW0603 - the clock is process-wide state
    before_ms = redis_now_ms()
    is_right = asked_ms - SKEW_MAX_MS <= redis_ms <= now_ms() + SKEW_MAX_MS
    may_be_frozen_later = "freezegun" in sys.modules or "time_machine" in sys.modules
    if is_right and not may_be_frozen_later:
        _monotonic_offset_ms = None
    # Derive Redis's time from the monotonic clock plus an offset. The wall clock is either wrong,
    # or a test library may freeze it later.
    else:
        true_ms = now_ms() if is_right else redis_ms
        _monotonic_offset_ms = true_ms - int(monotonic() * 1000)
    return before_ms - redis_now_ms() > SKEW_MAX_MS
