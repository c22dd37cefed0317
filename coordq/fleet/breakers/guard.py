"""What a guarded call needs in its own process: checked options, cached states and retry budgets.

A retry budget limits retries to a share of the calls, so that failures do not cascade. When
everything fails, three attempts per caller would triple the load on the failing service. With a
budget the load grows by a fifth.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass
from threading import Lock
from typing import Any, Final

from coordq.base.number_validation import is_number, is_whole
from coordq.errors import BreakerOpen, BulkheadFull
from coordq.fleet.breakers.bulkhead import check_limit
from coordq.fleet.breakers.local_state import LocalBreakerState
from coordq.fleet.breakers.model import check_subject, invalid_breaker

RETRIES_MAX: Final = 100
DELAY_MAX_S: Final = 30.0
NOT_MADE: Final = (BreakerOpen, BulkheadFull)
"""Errors of calls that were not made. They are not retried."""

WINDOW_S: Final = 10.0
SLICE_S: Final = 1.0
RETRY_SHARE: Final = 0.2
"""Retries in a window, as a share of the calls."""
RETRIES_MIN: Final = 3
"""So many retries are allowed in a window, however few calls it has."""


@dataclass(frozen=True, slots=True)
class GuardOptions:
    """The checked options of a guard."""

    subject: str
    ignore: tuple[type[BaseException], ...] = ()
    concurrency: int = 0
    wait_timeout: float = 0.0

    def __post_init__(self) -> None:
        check_subject(self.subject)
        check_limit(self.concurrency, self.wait_timeout)
        if not isinstance(self.ignore, tuple) or not all(
            isinstance(kind, type) and issubclass(kind, BaseException) for kind in self.ignore
        ):
            raise invalid_breaker("ignore", f"ignore={self.ignore!r}: give a tuple of exceptions.")

    def failed(self, kind: type[BaseException] | None) -> bool | None:
        """Returns whether a call counts as failed, by the exception that ended it.

        None: it says nothing about the subject, such as a cancellation or the end of the process.
        """
        if kind is None:
            return False
        if issubclass(kind, self.ignore) or not issubclass(kind, Exception):
            return None
        return True


class BreakerCache:
    """The breaker states and retry budgets of one client. Thread-safe."""

    def __init__(self) -> None:
        self.lock = Lock()
        self._states: dict[str, LocalBreakerState] = {}
        self._budgets: dict[str, RetryBudget] = {}

    def state(self, subject: str) -> LocalBreakerState:
        """Returns the cached state of a subject."""
        with self.lock:
            return self._states.setdefault(subject, LocalBreakerState(subject))

    def budget(self, subject: str) -> RetryBudget:
        """Returns the retry budget of a subject."""
        with self.lock:
            return self._budgets.setdefault(subject, RetryBudget())

    def all_states(self) -> list[LocalBreakerState]:
        """Returns all cached states."""
        with self.lock:
            return list(self._states.values())


def check_retries(retries: Any, delay: Any) -> None:
    """Raises InvalidInput (invalid-breaker) for retries or a delay outside of their range."""
    if not is_whole(retries, 0, RETRIES_MAX):
        raise invalid_breaker(
            "retries", f"retries={retries!r}: give a whole number up to {RETRIES_MAX}."
        )
    if not is_number(delay, 0, DELAY_MAX_S):
        raise invalid_breaker("delay", f"delay={delay!r}: give seconds up to {DELAY_MAX_S:g}.")


def pause_s(delay: float, attempt: int) -> float:
    """Returns the pause before a retry.

    It doubles each time, and is randomized to spread callers.
    """
    return min(DELAY_MAX_S, delay * 2.0**attempt) * random.uniform(0.5, 1.0)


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
