"""What a guarded call needs in its own process: its options, and the cached breaker states."""

from __future__ import annotations

from dataclasses import dataclass
from threading import Lock

from coordq.fleet.breakers.local_state import LocalBreakerState
from coordq.fleet.breakers.model import check_subject, invalid_breaker


@dataclass(frozen=True, slots=True)
class GuardOptions:
    """The checked options of a guard."""

    subject: str
    ignore: tuple[type[BaseException], ...] = ()

    def __post_init__(self) -> None:
        check_subject(self.subject)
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
    """The breaker states of one client. Thread-safe."""

    def __init__(self) -> None:
        self.lock = Lock()
        self._states: dict[str, LocalBreakerState] = {}

    def state(self, subject: str) -> LocalBreakerState:
        """Returns the cached state of a subject."""
        with self.lock:
            return self._states.setdefault(subject, LocalBreakerState(subject))

    def all_states(self) -> list[LocalBreakerState]:
        """Returns all cached states."""
        with self.lock:
            return list(self._states.values())
