"""Operations on circuit breakers, shared by both clients."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from threading import Lock
from typing import Any, Final

from coordq.client.operations.operation import Operation
from coordq.errors import BreakerOpen, BulkheadFull, InvalidInput, NotFound
from coordq.fleet import own_changes
from coordq.fleet.breaker import store
from coordq.fleet.breaker.bulkhead import check_limit
from coordq.fleet.breaker.local_state import LocalBreakerState
from coordq.fleet.breaker.retry_budget import RetryBudget
from coordq.fleet.breaker.store import BreakerView
from coordq.fleet.breaker.thresholds import check_subject, make_thresholds
from coordq.number_validation import is_number, is_whole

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


# -- look and change -------------------------------------------------------------------------------


def list_breakers() -> Operation[tuple[BreakerView, ...]]:
    """Reads all breakers."""
    found: tuple[BreakerView, ...] = yield store.get_breakers()
    return found


def states(subjects: Sequence[str]) -> Operation[dict[str, str]]:
    """Reads the state that a caller would meet now, by subject.

    A state that an operator has forced counts. A breaker that was open for long enough is
    half-open: it waits for a probe, and callers that skipped it would skip it forever.
    """
    if not subjects:
        return {}
    found: tuple[BreakerView, ...] = yield store.get_breakers(*subjects)
    return {one.subject: one.forced or _due(one) for one in found}


def _due(view: BreakerView) -> str:
    return "half-open" if view.state == "open" and not view.wait_ms else view.state


def get(subject: str) -> Operation[BreakerView]:
    """Reads one breaker. Raises NotFound (breaker-not-found)."""
    (view,) = yield store.get_breakers(subject)
    if not view.known:
        found = yield from list_breakers()
        names = ", ".join(one.subject for one in found[:20]) or "none yet"
        raise NotFound(
            f"There is no breaker for {subject!r}; there are: {names}.",
            code="breaker-not-found",
            subject=subject,
        )
    seen: BreakerView = view
    return seen


def set_thresholds(subject: str, given: dict[str, Any] | None) -> Operation[BreakerView]:
    """Gives a breaker its own thresholds, or with None the default ones."""
    with own_changes.BREAKERS.changing():
        yield store.set_thresholds(subject, None if given is None else make_thresholds(**given))
    (view,) = yield store.get_breakers(subject)
    seen: BreakerView = view
    return seen


def force(subject: str, what: str, *, by: str, reason: str) -> Operation[BreakerView]:
    """Opens or closes a breaker, or lets it follow its calls again."""
    if what == "reset":
        yield from get(subject)
    with own_changes.BREAKERS.changing():
        yield store.override(subject, what, by=by, reason=reason)
    (view,) = yield store.get_breakers(subject)
    seen: BreakerView = view
    return seen
