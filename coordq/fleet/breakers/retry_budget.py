"""Retry budgets limit retries to a share of the calls, so that failures do not cascade.

When everything fails, three attempts per caller would triple the load on the failing service. With
a budget the load grows by a fifth.
"""

from __future__ import annotations

from collections import deque
from threading import Lock
from typing import Final

WINDOW_S: Final = 10.0
SLICE_S: Final = 1.0
RETRY_SHARE: Final = 0.2
"""Retries in a window, as a share of the calls."""
RETRIES_MIN: Final = 3
"""So many retries are allowed in a window, however few calls it has."""


class RetryBudget:
    """The retry budget of one process for one subject. Thread-safe."""

    __slots__ = ("_lock", "_slices")

    def __init__(self) -> None:
        self._slices: deque[list[float]] = deque()
        self._lock = Lock()

    def count_call(self, now_s: float) -> None:
        """Count a call that is no retry. now_s: a monotonic clock."""
        with self._lock:
            self._slice(now_s)[1] += 1

    def may_retry(self, now_s: float) -> bool:
        """Whether a retry is allowed now; if so, it is counted."""
        with self._lock:
            latest = self._slice(now_s)
            calls = sum(each[1] for each in self._slices)
            retries = sum(each[2] for each in self._slices)
            if retries + 1 > max(RETRIES_MIN, RETRY_SHARE * calls):
                return False
            latest[2] += 1
            return True

    def _slice(self, now_s: float) -> list[float]:
        """The counts of this second: [start, calls, retries]; old ones are dropped."""
        start = now_s - now_s % SLICE_S
        while self._slices and self._slices[0][0] <= start - WINDOW_S:
            self._slices.popleft()
        if not self._slices or self._slices[-1][0] < start:
            self._slices.append([start, 0, 0])
        return self._slices[-1]
