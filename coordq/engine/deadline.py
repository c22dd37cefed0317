"""The time that a call to Redis has left, and how much of it each wait may take."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from coordq.base.clock import monotonic

ANSWER_MIN_S: Final = 1.0
"""A healthy server or network can take this long. A shorter timeout only limits the retries."""
WAIT_MIN_S: Final = 0.1
"""A wait that begins at the deadline still gets this long, so a call that is answered goes on."""


class Deadline:
    """When a call gives up. All its waits and attempts share one."""

    __slots__ = ("_ends_at",)

    def __init__(self, seconds: float) -> None:
        self._ends_at = monotonic() + seconds

    @property
    def left_s(self) -> float:
        """The seconds until the deadline; negative after it."""
        return self._ends_at - monotonic()

    def postpone(self, seconds: float) -> None:
        """Leaves out time in which Redis was not to blame, such as that of a blocking command."""
        self._ends_at += seconds

    def limit(self, longest_s: float) -> float:
        """Shortens a wait, so that it ends at the deadline."""
        return min(longest_s, max(self.left_s, WAIT_MIN_S))

    def limit_attempt(self, longest_s: float) -> float:
        """Shortens a wait for one connection, so that half of the time is left to try another."""
        left_s = self._ends_at - monotonic()
        if left_s >= 2 * ANSWER_MIN_S:
            return min(longest_s, left_s / 2)
        return self.limit(min(longest_s, ANSWER_MIN_S))


NO_DEADLINE: Final = Deadline(math.inf)
call_limit_s: Final[ContextVar[float | None]] = ContextVar("coordq_call_limit", default=None)


@contextmanager
def limit_calls(seconds: float) -> Iterator[None]:
    """Gives each call in the block this long instead of its client's `redis_timeout`."""
    token = call_limit_s.set(seconds)
    try:
        yield
    finally:
        call_limit_s.reset(token)
