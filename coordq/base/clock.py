"""Reads the time, as the only module that does. Leases in Redis depend on Redis's clock."""

from __future__ import annotations

import time
from typing import Final

monotonic: Final = time.monotonic
"""Seconds on a clock that never steps, for waiting and measuring."""
thread_time: Final = time.thread_time
"""Seconds of CPU time that this thread has used."""
SKEW_MAX_MS: Final = 250
"""The local clock is used as it is if it differs from Redis's by at most this."""
_LEASE_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # Linux, macOS

_monotonic_offset_ms: int | None = None
"""Redis's time minus the monotonic one; None while this machine's clock is right."""


def lease_time() -> float:
    """Seconds on a clock that never steps and, unlike `monotonic`, runs during a suspend."""
    return time.clock_gettime(_LEASE_CLOCK)


def now_ms() -> int:
    """Milliseconds since 1970 by this machine's clock, for display only."""
    return time.time_ns() // 1_000_000


def redis_now_ms() -> int:
    """Milliseconds since 1970 by the clock of the Redis that this process connected to last."""
    offset_ms = _monotonic_offset_ms
    if offset_ms is None:
        return time.time_ns() // 1_000_000
    return time.monotonic_ns() // 1_000_000 + offset_ms


def sync_with_redis(redis_ms: int, *, asked_ms: int) -> bool:
    """Set `redis_now_ms` by a time that Redis has just sent. Returns whether it jumped back.

    asked_ms: `now_ms` before the request.
    """
    global _monotonic_offset_ms  # noqa: PLW0603 - the clock is process-wide state
    before_ms = redis_now_ms()
    is_right = asked_ms - SKEW_MAX_MS <= redis_ms <= now_ms() + SKEW_MAX_MS
    # not an offset to the wrong clock, which may be corrected at any time
    _monotonic_offset_ms = None if is_right else redis_ms - time.monotonic_ns() // 1_000_000
    return before_ms - redis_now_ms() > SKEW_MAX_MS
