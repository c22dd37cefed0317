"""The options of guards and retries, and what a client remembers about its circuit breakers."""

from __future__ import annotations

import random
from dataclasses import dataclass
from threading import Lock
from typing import Any, Final

from coordq.base.number_validation import is_number, is_whole
from coordq.errors import BreakerOpen, BulkheadFull, InvalidInput
from coordq.fleet.breakers.bulkhead import check_limit
from coordq.fleet.breakers.local_state import LocalBreakerState
from coordq.fleet.breakers.model import check_subject
from coordq.fleet.breakers.retry_budget import RetryBudget

RETRIES_MAX: Final = 100
DELAY_MAX_S: Final = 30.0
NOT_MADE: Final = (BreakerOpen, BulkheadFull)
"""Errors of calls that were not made. They are not retried."""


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
            raise InvalidInput(
                f"ignore={self.ignore!r}: give a tuple of exceptions.",
                code="invalid-breaker",
                field="ignore",
            )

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
        raise InvalidInput(
            f"retries={retries!r}: give a whole number up to {RETRIES_MAX}.",
            code="invalid-breaker",
            field="retries",
        )
    if not is_number(delay, 0, DELAY_MAX_S):
        raise InvalidInput(
            f"delay={delay!r}: give seconds up to {DELAY_MAX_S:g}.",
            code="invalid-breaker",
            field="delay",
        )


def pause_s(delay: float, attempt: int) -> float:
    """Returns the pause before a retry.

    It doubles each time, and is randomized to spread callers.
    """
    return min(DELAY_MAX_S, delay * 2.0**attempt) * random.uniform(0.5, 1.0)
