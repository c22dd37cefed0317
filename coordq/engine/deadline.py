"""Tracks how much time a Redis call has left, and derives the timeouts of its waits."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from coordq.base.clock import monotonic

ANSWER_MIN_S: Final = 1.0
"""The minimum time allowed for a reply. A shorter `redis_timeout` only limits the retries."""
WAIT_MIN_S: Final = 0.1
"""The minimum timeout of any wait, so that a call can still finish just after its deadline."""


class Deadline:
    """The time at which a call gives up, shared by all of the call's waits and attempts."""

    __slots__ = ("_ends_at",)

    def __init__(self, seconds: float) -> None:
        self._ends_at = monotonic() + seconds

    @property
    def left_s(self) -> float:
        """The seconds until the deadline; negative after it."""
        return self._ends_at - monotonic()

    def postpone(self, seconds: float) -> None:
        """Extends the deadline by time that should not count, such as a blocking command's wait."""
        self._ends_at += seconds

    def limit(self, longest_s: float) -> float:
        """Returns `longest_s` or the time left until the deadline, whichever is shorter.

        If less than WAIT_MIN_S is left, WAIT_MIN_S is used as the time left.
        """
        return min(longest_s, max(self.left_s, WAIT_MIN_S))

    def limit_attempt(self, longest_s: float) -> float:
        """Returns the timeout for one attempt, leaving half of the remaining time for a retry."""
        left_s = self._ends_at - monotonic()
        if left_s >= 2 * ANSWER_MIN_S:
            return min(longest_s, left_s / 2)
        return self.limit(min(longest_s, ANSWER_MIN_S))


NO_DEADLINE: Final = Deadline(math.inf)
call_limit_s: Final[ContextVar[float | None]] = ContextVar("coordq_call_limit", default=None)


@contextmanager
def limit_calls(seconds: float) -> Iterator[None]:
    """Overrides the client's `redis_timeout` with `seconds` for each call in the block."""
    with call_limit_s.set(seconds):
        yield
